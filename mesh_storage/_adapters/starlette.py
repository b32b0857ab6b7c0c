"""The private API of Starlette that `mesh_storage.fastapi` needs."""

from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from fastapi import Request

type Message = MutableMapping[str, Any]
"""An ASGI message."""


def replace_receive(request: Request, receive: Callable[[], Awaitable[Message]]) -> None:
    """Make a request read its body from another callable. A dependency cannot give the handler another request."""
    request._receive = receive  # pyright: ignore[reportPrivateUsage]
