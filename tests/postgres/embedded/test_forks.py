"""Tests that forked children can use an open storage without affecting the parent process."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from sqlalchemy import text

from mesh_storage import ClosedError, MeshStorage, StateEntry
from mesh_storage.aio import AsyncMeshStorage
from tests.chaos.sync_adapter import Entering, finish
from tests.postgres.embedded.processes import processes_that_name
from tests.support.processes import eventually

pytestmark = []


class Side(NamedTuple):
    """Functions to open and run either the sync or the async API."""

    open: Callable[[str], AbstractAsyncContextManager[Any]]
    run: Callable[[Coroutine[Any, Any, bytes]], bytes]


both_sides = pytest.mark.parametrize(
    "side",
    [Side(lambda url: Entering(MeshStorage.open(url)), finish), Side(AsyncMeshStorage.open, asyncio.run)],
    ids=["blocking", "asyncio"],
)


def fork(work: Callable[[], bytes]) -> Callable[[], bytes]:
    """Run `work` in a forked child, and return a function that waits for the result."""
    read, write = os.pipe()
    child = os.fork()
    if child == 0:
        said = b"failed"
        try:
            said = work()
        except BaseException as error:  # noqa: BLE001 - reported by the parent
            said = repr(error).encode()
        finally:
            os.write(write, said)
            os._exit(0)
    os.close(write)

    def answer() -> bytes:
        os.waitpid(child, 0)
        with os.fdopen(read, "rb") as file:
            return file.read()

    return answer


async def put(storage: Any, key: str) -> None:
    async with storage.begin() as uow:
        await uow.state.put(key, b"")


async def backends(storage: Any) -> set[int]:
    """Return the backend PIDs of two units of work, whose connections then stay in the pool."""
    async with storage.begin() as one, storage.begin() as two:
        return {(await uow.session.execute(text("SELECT pg_backend_pid()"))).scalar_one() for uow in (one, two)}


@pytest.mark.heavy
@both_sides
def test_forked_children_and_grandchildren_do_not_reuse_parent_connections(side: Side, tmp_path: Path) -> None:
    async def grandchild(storage: Any, of_others: set[int]) -> bytes:
        assert not of_others & await backends(storage)
        await put(storage, "grandchild")
        return b"done"

    async def child(storage: Any, scope: Any, open_at_the_fork: Any, of_parent: set[int]) -> bytes:
        with pytest.raises(ClosedError):
            await open_at_the_fork.state.count()
        with pytest.raises(ClosedError):
            await scope.__aexit__(None, None, None)
        assert (await storage.health()).pool_in_use == 0
        mine = await backends(storage)
        assert not of_parent & mine
        assert fork(lambda: side.run(grandchild(storage, of_parent | mine)))() == b"done"
        await put(storage, "child")
        await storage.close()
        return b"done"

    async def parent() -> bytes:
        async with side.open(f"embedded:{tmp_path / 'mesh'}") as storage:
            of_parent = await backends(storage)
            scope = storage.begin()
            async with scope as open_at_the_fork:
                await open_at_the_fork.state.put("parent", b"")
                await open_at_the_fork.session.merge(StateEntry(key="session of the parent", value=b""))
                await open_at_the_fork.session.flush()
                assert fork(lambda: side.run(child(storage, scope, open_at_the_fork, of_parent)))() == b"done"
            assert await backends(storage) == of_parent
            async with storage.begin() as uow:
                assert await uow.state.count() == 4
                assert (await storage.health()).pool_in_use == 1
        return b"done"

    side.run(parent())
    assert eventually(lambda: not processes_that_name(tmp_path / "mesh"))


@pytest.mark.heavy
@both_sides
def test_forked_child_keeps_working_after_parent_closes_storage(side: Side, tmp_path: Path) -> None:
    (begun, begin), (closed, close) = os.pipe(), os.pipe()

    async def child(storage: Any) -> bytes:
        os.write(begin, b"!")
        os.read(closed, 1)
        await put(storage, "child")
        await storage.close()
        return b"done"

    async def parent() -> bytes:
        async with side.open(f"embedded:{tmp_path / 'mesh'}") as storage:
            answer = fork(lambda: side.run(child(storage)))
            os.read(begun, 1)  # Wait until the child has registered with the server.
        os.write(close, b"!")
        return answer()

    assert side.run(parent()) == b"done"
    assert eventually(lambda: not processes_that_name(tmp_path / "mesh"))


@pytest.mark.parametrize("error", [None, ZeroDivisionError()], ids=["leaves", "raises"])
def test_exiting_savepoint_in_forked_child_does_not_affect_parent(
    storage: MeshStorage, error: Exception | None
) -> None:
    with storage.begin() as uow:
        savepoint = uow.savepoint()
        savepoint.__enter__()
        uow.session.add(StateEntry(key="inside", value=b""))
        uow.session.flush()

        def child() -> bytes:
            with pytest.raises(ClosedError):
                savepoint.__exit__(type(error) if error else None, error, None)
            return b"done"

        assert fork(child)() == b"done"
        savepoint.__exit__(None, None, None)
    with storage.begin(read_only=True) as uow:
        assert uow.state.count() == 1
