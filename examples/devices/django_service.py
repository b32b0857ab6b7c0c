"""Serve long polls from Django, which has no lifespan, by mounting it in a Starlette application.

In an existing project, `storage` and `app` belong in asgi.py, with a copy of `report_cancellation`. Add a view that
acknowledges each receipt, or the command is delivered again.

The view can use a plain `claim`, because Django 5 and later cancel a view when its client disconnects. Django does not
cancel a view at the shutdown's time limit, so that view continues after its status 503, and logs an error.
"""

import random
import time

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import JsonResponse
from django.urls import path
from service import report_cancellation
from starlette.applications import Starlette
from starlette.routing import Mount

from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.fastapi import lifespan

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"])
storage = AsyncMeshStorage.open(lazy=True)


async def claim_commands(request, device):
    wait = random.uniform(20, 30)
    started = time.monotonic()
    commands = {
        delivery.receipt: {"id": delivery.message.id, "command": delivery.message.content.decode()}
        for delivery in await storage.messages.claim(device, wait=wait)
    }
    is_stopping = not commands and time.monotonic() - started < wait - 1
    return JsonResponse(commands, headers={"Connection": "close"} if is_stopping else None)


urlpatterns = [path("devices/<device>/commands/claim", claim_commands)]


app = Starlette(routes=[Mount("", get_asgi_application())], lifespan=lifespan(storage))
app.add_middleware(report_cancellation)
