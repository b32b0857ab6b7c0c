"""A connection that a second cancellation closes leaves no generator of psycopg behind."""

import asyncio
import gc
import sys
from contextlib import suppress

import sqlalchemy as sa

from mesh_storage.aio import AsyncMeshStorage
from tests.support.schema_helpers import execute, rows


def test_second_cancellation_of_executemany_prints_nothing(mesh_storage_url, monkeypatch):
    ignored = []
    monkeypatch.setattr(sys, "unraisablehook", lambda report: ignored.append(f"{report.object}: {report.exc_value!r}"))
    execute(mesh_storage_url, "CREATE TABLE readings (value int)")

    async def write(storage, started):
        async with storage.begin() as uow:
            await uow.session.execute(sa.text("SELECT 1"))
            started.set()
            insert = sa.text("INSERT INTO readings SELECT :value FROM pg_sleep(0.05)")
            await uow.session.execute(insert, [{"value": 1}, {"value": 2}])

    async def main():
        async with await AsyncMeshStorage.open(mesh_storage_url) as storage:
            for turns in range(16):
                task = asyncio.create_task(write(storage, started := asyncio.Event()))
                await started.wait()
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.sleep(0)
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task
            assert await storage.nodes.count() == 0

    asyncio.run(main())
    gc.collect()
    assert rows(mesh_storage_url, "TABLE readings") == []
    assert ignored == []
