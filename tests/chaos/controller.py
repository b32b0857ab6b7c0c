"""A controller for test_controllers.py, which records each port of a node that it sees as the leader.

    python -m tests.chaos.controller URL TTL sync|async FILE

If FILE exists, the leader deletes it and freezes itself in its unit of work. The process stops when its standard input
is closed.
"""

import asyncio
import os
import signal
import sys
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path

from sqlalchemy import text

from mesh_storage import ConflictError, MeshStorage
from mesh_storage.aio import AsyncMeshStorage

NAME = "controller"
HOLDER = b"%d" % os.getpid()
RETRIES = {"within": 60, "timeout": 1}
WRITE = text("INSERT INTO writes (token, port, pid) VALUES (:token, :port, :pid)")

stop = threading.Event()


def write(lease, batch, uow):
    with suppress(FileNotFoundError):
        Path(sys.argv[4]).unlink()
        os.kill(os.getpid(), signal.SIGSTOP)
    port = batch.changes[-1].entry.port
    return uow.session.execute(WRITE, {"token": lease.token, "port": port, "pid": os.getpid()})


def control(storage, lease):
    for batch in storage.watch("nodes"):
        try:
            storage.run(lambda uow, batch=batch: write(lease, batch, uow).close(), lease=lease, **RETRIES)
        except ConflictError:
            print("fenced", file=sys.stderr)
            raise


async def control_async(storage, lease):
    async for batch in storage.watch("nodes"):
        await storage.run(partial(write, lease, batch), lease=lease, **RETRIES)


async def lead_async(url, ttl):
    async with AsyncMeshStorage.open(url) as storage:
        print("ready", flush=True)
        await storage.lead(NAME, HOLDER, partial(control_async, storage), ttl=ttl, stop=stop)


def main(url, ttl, api):
    threading.Thread(target=lambda: (sys.stdin.read(), stop.set()), daemon=True).start()
    if api == "async":
        asyncio.run(lead_async(url, float(ttl)))
        return
    with MeshStorage.open(url) as storage:
        print("ready", flush=True)
        storage.lead(NAME, HOLDER, partial(control, storage), ttl=float(ttl), stop=stop)


if __name__ == "__main__":
    main(*sys.argv[1:4])
