"""Each difference from a Session that the manual states for a unit of work exists, and its advice avoids it."""

import asyncio
from contextlib import nullcontext, suppress

import pytest
from sqlalchemy import func, select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_object_session

from mesh_storage import ConflictError, Mesh, MeshStorageError, Node, StorageTimeoutError, UnavailableError
from mesh_storage.aio import AsyncMeshStorage
from tests.aio.conftest import assert_eventually
from tests.docs.test_documents import BLOCKS
from tests.docs.test_limits import define_models
from tests.support.helpers import logged, node, opened

WAITING = """
    SELECT FROM pg_locks JOIN pg_database ON oid = database WHERE NOT granted AND datname = current_database()
"""


def run_async(url, work, **options):
    async def main():
        async with AsyncMeshStorage.open(url) as storage, storage.unit_of_work(**options) as uow:
            await work(uow)

    asyncio.run(main())


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_only_the_end_of_the_block_releases_the_connection(mesh_storage_url, end):
    with opened(mesh_storage_url, pool_size=1, pool_timeout=0.05) as storage:
        with storage.unit_of_work() as uow:
            uow.nodes.count()
            getattr(uow, end)()
            with pytest.raises(UnavailableError, match="waiting for a pooled connection"), storage.begin() as other:
                other.nodes.count()
        assert storage.nodes.count() == 0


@pytest.mark.parametrize(
    "call",
    [lambda uow: uow.session.scalar(select(Node)), lambda uow: uow.nodes.add(node(mesh=Mesh(name="office")))],
    ids=["query", "flush"],
)
def test_rollback_does_not_recover_from_a_cancelled_statement_of_a_session(mesh_storage_url, raw, call):
    async def work(uow):
        with raw.transaction():
            raw.execute("LOCK TABLE nodes")
            waiting = asyncio.ensure_future(call(uow))
            await assert_eventually(lambda: raw.execute(WAITING).rowcount)
            waiting.cancel()
            await asyncio.wait([waiting])
        await uow.rollback()
        with pytest.raises(MeshStorageError):
            await uow.state.count()

    run_async(mesh_storage_url, work)


def test_cancelled_commit_may_be_stored(storage, mesh_storage_url):
    async def work(uow):
        await uow.state.put("key", b"")
        committing = asyncio.ensure_future(uow.commit())
        await asyncio.sleep(0)  # The task sends COMMIT in its first step, and then waits for the answer.
        assert committing.cancel()
        await asyncio.wait([committing])
        assert committing.cancelled()

    run_async(mesh_storage_url, work)
    assert storage.state.count() == 1


@pytest.mark.parametrize(("repeats_edit", "expected"), [(False, {}), (True, {"site": "ams"})])
def test_edit_after_the_first_write_must_be_repeated_in_the_retry(storage, repeats_edit, expected):
    gateway = node()
    with suppress(KeyError), storage.begin() as uow:
        uow.nodes.add(gateway)
        gateway.labels["site"] = "ams"
        raise KeyError
    with storage.begin() as uow:
        uow.nodes.add(gateway)
        if repeats_edit:
            gateway.labels["site"] = "ams"
        uow.nodes.update(gateway)
    assert storage.nodes.get(gateway.id).labels == expected


def test_bind_can_be_assigned_for_a_package_that_reads_it(mesh_storage_url):
    async def work(uow):
        assert uow.session.bind.dialect.name == "postgresql"
        await uow.nodes.add(node())
        uow.session.bind = await uow.session.connection()
        assert uow.session.bind.dialect.name == "postgresql"
        assert await uow.session.bind.scalar(select(func.count(Node.id))) == 1
        await uow.rollback()

    run_async(mesh_storage_url, work)


@pytest.mark.parametrize(("flushes", "expected"), [(False, 0), (True, 2)])
def test_close_after_a_write_needs_a_flush(storage, flushes, expected):
    outcome = nullcontext() if flushes else pytest.raises(MeshStorageError, match="closing the session")
    with outcome, storage.begin() as uow:
        uow.nodes.add(node("written"))
        uow.session.add(node("pending"))
        if flushes:
            uow.session.flush()
        uow.session.close()
    assert storage.nodes.count() == expected


@pytest.mark.one_server
def test_conflict_after_a_commit_is_raised_until_the_object_is_refreshed(storage, raw):
    host, _ = define_models(storage)
    storage.repository(host).add(host(id=1, name="a"))
    with storage.begin() as uow:
        hosts = uow.repository(host)
        held = hosts.get(1)
        uow.commit()
        raw.execute("UPDATE hosts SET name = 'b'")
        held.name += "!"
        for _ in range(2):
            with pytest.raises(ConflictError):
                hosts.get(1)
        uow.session.refresh(held)
        held.name += "!"
    assert storage.repository(host).get(1).name == "b!"


def test_close_inside_a_savepoint_keeps_flushed_rows(storage):
    with storage.begin() as uow:
        uow.nodes.add(node("before"))
        with uow.savepoint(), uow.session as session:
            session.add(node("inside"))
            session.flush()
    assert [stored.name for stored in storage.nodes.list()] == ["before", "inside"]


def test_object_has_an_async_session_once_that_was_accessed(storage, mesh_storage_url):
    key = storage.nodes.add(node()).id

    async def work(uow):
        read = await uow.nodes.get(key)
        assert async_object_session(read) is None
        assert uow.session is async_object_session(read)

    run_async(mesh_storage_url, work)


@pytest.mark.parametrize(("has_own_block", "expected"), [(False, 0), (True, 1)])
def test_error_of_a_bulk_method_must_be_caught_around_a_savepoint(storage, has_own_block, expected):
    with storage.begin() as uow, uow.savepoint():
        uow.session.add(node("a"))
        uow.session.flush()
        with suppress(IntegrityError), uow.savepoint() if has_own_block else nullcontext():
            uow.session.bulk_insert_mappings(Node, [{"name": "a", "ip_address": "::1"}])
    assert storage.nodes.count() == expected


@pytest.mark.parametrize(
    ("pool_timeout", "timeout", "expected"), [(0.05, None, UnavailableError), (60, 0.05, StorageTimeoutError)]
)
def test_shorter_limit_decides_the_error_of_a_full_pool(mesh_storage_url, pool_timeout, timeout, expected):
    with opened(mesh_storage_url, pool_size=1, pool_timeout=pool_timeout) as storage, storage.begin() as uow:
        uow.nodes.count()
        with pytest.raises(expected, match="pooled connection") as raised, storage.begin(timeout=timeout) as other:
            other.nodes.count()
    assert raised.value.retryable


def test_mock_example_logs_no_warning(storage, caplog):
    (example,) = [block.text for block in BLOCKS if block.document == "testing.md" and "patch.object" in block.text]
    exec(compile(example, "mock_example.py", "exec"), {"storage": storage})  # noqa: S102
    assert logged(caplog, "direct_write") == []
