"""Extend push.py for Citus: tell each device its partition, and cache the tokens. See docs/citus.md.

A lookup for every request would saturate the coordinator long before the workers. A new token works at once. A revoked
one is usually refused within 30 s, and always within 60 s. An open socket ends within 120 s. Until then, the holder of
the old token can still receive commands, and displace the new token's socket.
"""

import asyncio
import secrets
import time
from contextlib import suppress

import push
import secured
import service
from fastapi import Depends, FastAPI

from mesh_storage import MeshStorageError, partition
from mesh_storage.fastapi import handle_errors

SHARDS = 4
CACHE_S = 60

cache = {}  # each device's digest, and the time at which it expires


async def check_cached_token(device, digest):
    now = time.monotonic()
    known, expiry = cache.get(device, (b"", 0))
    if now < expiry and secrets.compare_digest(known, digest):
        return True
    if is_valid := await secured.check_token(device, digest):
        cache[device] = digest, now + CACHE_S
    return is_valid


async def refresh_tokens():
    """Read the tokens in bulk, which costs the coordinator much less than a lookup whenever one expires."""
    while True:
        await asyncio.sleep(CACHE_S / 2)
        devices = list(cache)
        with suppress(MeshStorageError):  # the entries then expire
            for start in range(0, len(devices), 1000):
                expiry = time.monotonic() + CACHE_S
                found = await secured.tokens.get_many(devices[start : start + 1000])
                for device in devices[start : start + 1000]:
                    if device in found:
                        cache[device] = found[device].digest, expiry
                    else:
                        del cache[device]


secured.tasks.append(refresh_tokens)
app = FastAPI()  # gets its lifespan with the router of push.py
handle_errors(app)
app.state.check_token = check_cached_token
app.add_middleware(service.report_cancellation)


@app.post("/devices", dependencies=[Depends(secured.authenticate_operator)])
async def enroll(name: str, ip_address: str):
    enrolled = await secured.enroll(name, ip_address)
    return enrolled | {"partition": partition(enrolled["device"], SHARDS)}


app.include_router(push.app.router)
