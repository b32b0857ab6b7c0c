"""A controller for test_controllers.py, which records each port of a node that it sees as the leader.

    python -m tests.chaos.controller URL TTL sync|async FILE WRITERS

If FILE exists, the leader deletes it and freezes itself in its unit of work. WRITERS threads or tasks of the leader
commit fenced writes all the time. The process stops when its standard input is closed.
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

from mesh_storage import ConflictError, MeshStorage, MeshStorageError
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


def write_anything(lease, uow):
    return uow.session.execute(WRITE, {"token": lease.token, "port": None, "pid": os.getpid()})


def keep_writing(storage, lease):
    while not lease.wait_lost(0.01):
        with suppress(MeshStorageError):
            storage.run(lambda uow: write_anything(lease, uow).close(), lease=lease, **RETRIES)


async def keep_writing_async(storage, lease):
    while not await lease.wait_lost(0.01):
        with suppress(MeshStorageError):
            await storage.run(partial(write_anything, lease), lease=lease, **RETRIES)


def control(storage, lease):
    for _ in range(int(sys.argv[5])):
        threading.Thread(target=keep_writing, args=(storage, lease), daemon=True).start()
    for batch in storage.watch("nodes"):
        try:
            storage.run(lambda uow, batch=batch: write(lease, batch, uow).close(), lease=lease, **RETRIES)
        except ConflictError:
            print("fenced", file=sys.stderr)
            raise


async def control_async(storage, lease):
    async with asyncio.TaskGroup() as group:
        for _ in range(int(sys.argv[5])):
            group.create_task(keep_writing_async(storage, lease))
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
