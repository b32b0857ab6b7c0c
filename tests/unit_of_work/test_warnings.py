"""Silent mistakes are logged once per call site, and correct code is not."""

import asyncio
import time
from contextlib import suppress

from sqlalchemy import text

from mesh_storage import Mesh
from mesh_storage.aio import AsyncMeshStorage


def list_warnings(caplog):
    records = [record for record in caplog.records if hasattr(record, "called_at")]
    assert all(record.called_at.startswith(__file__) for record in records)
    return [record.event for record in records]


def test_each_mistake_is_logged_once_per_call_site(storage, caplog):
    for _ in range(2):
        with storage.unit_of_work() as uow:
            uow.meshes.add(Mesh(name="lost"))
        with storage.unit_of_work() as uow:
            uow.session.add(Mesh(name="lost"))
        with storage.unit_of_work() as uow:
            uow.state.put("kept", b"")
            uow.commit()
            uow.session.execute(text("DELETE FROM mesh_state"))
        with storage.begin():
            storage.state.put("direct", b"")
        with storage.unit_of_work() as uow:
            uow.state.put("kept", b"")
            storage.state.put("direct", b"")
            uow.commit()
    assert list_warnings(caplog) == [*["uncommitted"] * 3, *["direct_write"] * 2]


def test_correct_code_is_not_logged(storage, caplog):
    storage.meshes.add(Mesh(name="office"))
    for end in ("commit", "rollback"):
        with storage.unit_of_work() as uow:
            uow.state.put("key", b"")
            storage.state.find("key")
            getattr(uow, end)()
            storage.state.put("key", b"")
    with storage.unit_of_work() as uow:
        uow.meshes.list(for_update=True)
        uow.messages.claim("idle")
        with suppress(KeyError), uow.savepoint():
            uow.state.put("key", b"")
            raise KeyError
    with suppress(KeyError), storage.unit_of_work() as uow:
        uow.state.put("key", b"")
        raise KeyError
    with storage.begin(read_only=True):
        storage.messages.purge(int(time.time()) - 3600)
    assert list_warnings(caplog) == []


def test_only_the_task_of_a_unit_of_work_is_warned(mesh_storage_url, caplog):
    async def main():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, storage.unit_of_work() as uow:
            await uow.state.put("lost", b"")
            await asyncio.create_task(storage.state.put("of another task", b""))
            await storage.state.put("direct", b"")

    asyncio.run(main())
    assert list_warnings(caplog) == ["direct_write", "uncommitted"]
