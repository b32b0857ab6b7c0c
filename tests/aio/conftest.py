"""Fixtures that run coroutines on an event loop and observe the server through independent connections."""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Any, Protocol

import psycopg
import pytest
from pydantic import SecretStr

from mesh_storage import Node, Settings
from mesh_storage.aio import AsyncMeshStorage
from tests.support.both_apis import LOOPS
from tests.support.platforms import needs_posix


class Run(Protocol):
    """Runs a coroutine on the test's event loop."""

    def __call__[T](self, main: Coroutine[Any, Any, T]) -> T:
        """Run `main` and return its result."""
        ...


class RunAtRest(Protocol):
    """Runs work with a storage (one connection by default), and checks that no transaction or connection leaks."""

    def __call__(self, work: Callable[[AsyncMeshStorage], Awaitable[None]], **settings: Any) -> None:
        """Run `work` with a storage that is opened with the given settings."""
        ...


@pytest.fixture
def loop() -> str:
    """Return the name of the default event loop; tests of loop-specific behavior override it with `each_loop`."""
    return "asyncio"


each_loop = pytest.mark.parametrize(
    "loop", ["asyncio", pytest.param("uvloop", marks=[pytest.mark.variant, needs_posix("uvloop")])]
)


@pytest.fixture
def run(loop: str) -> Run:
    """Return a function that runs a coroutine and checks that the event loop reports no unhandled errors."""

    def run_with_care[T](main: Coroutine[Any, Any, T]) -> T:
        complaints: list[dict[str, Any]] = []
        with asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
            runner.get_loop().set_exception_handler(lambda _, complaint: complaints.append(complaint))
            result = runner.run(main)
        assert complaints == []
        return result

    return run_with_care


class Watch:
    """Two connections outside the library: one observes the server, and the other takes locks."""

    def __init__(self, connection: psycopg.Connection[Any], other: psycopg.Connection[Any]) -> None:
        self.connection = connection
        self.other = other
        self._ours = [connection.info.backend_pid, other.info.backend_pid]

    @contextmanager
    def locked(self, table: str) -> Generator[None]:
        """Lock a table during the `with` block, so that the library's statements on it must wait."""
        with self.other.transaction():
            self.other.execute(f"LOCK TABLE {table}")
            yield

    def busy(self) -> list[tuple[Any, ...]]:
        """Return the other connections that are in a transaction or executing a statement."""
        return self._others("state <> 'idle'")

    def connections(self) -> int:
        """Count the client connections to the database, excluding this object's two connections."""
        return len(self._others("true"))

    def listeners(self) -> int:
        """Count the connections that receive notifications, or have done so. A storage has one besides its pool."""
        return min(1, len(self._others("query ~ '^(LISTEN|UNLISTEN|SHOW transaction_read_only)'")))

    def waiting(self) -> int:
        """Count the connections that are waiting for a lock."""
        query = (
            "SELECT pid FROM pg_locks JOIN pg_stat_activity USING (pid)"
            " WHERE NOT granted AND datname = current_database()"
        )
        return len(self.connection.execute(query).fetchall())

    def keys(self) -> list[str]:
        """Return the committed keys of `mesh_state`."""
        return [row[0] for row in self.connection.execute('SELECT key FROM mesh_state ORDER BY key COLLATE "C"')]

    def _others(self, condition: str) -> list[tuple[Any, ...]]:
        query = (
            "SELECT pid, state, query FROM pg_stat_activity WHERE datname = current_database()"
            f" AND backend_type = 'client backend' AND pid <> ALL(%s) AND {condition}"
        )
        return self.connection.execute(query, [self._ours]).fetchall()


@pytest.fixture
def watch(mesh_storage_url: str) -> Iterator[Watch]:
    """Yield a `Watch` that observes the test database."""
    with (
        psycopg.connect(mesh_storage_url, autocommit=True) as connection,
        psycopg.connect(mesh_storage_url, autocommit=True) as other,
    ):
        yield Watch(connection, other)


@pytest.fixture
def run_at_rest(run: Run, mesh_storage_url: str, watch: Watch) -> RunAtRest:
    """Return a function that runs work with a storage and then checks for leaked transactions and connections."""

    def run_with_storage(work: Callable[[AsyncMeshStorage], Awaitable[None]], **settings: Any) -> None:
        async def main() -> None:
            async with storage_at_rest(mesh_storage_url, watch, **{"pool_size": 1} | settings) as storage:
                await work(storage)

        run(main())

    return run_with_storage


async def assert_eventually(condition: Callable[[], object], seconds: float = 10) -> None:
    """Wait until `condition()` is true, and fail after `seconds` seconds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        await asyncio.sleep(0.002)


def opened(url: str, **settings: Any) -> Any:
    """Open an async storage with the given settings."""
    return AsyncMeshStorage.open(settings=Settings(url=SecretStr(url), **settings))


async def put(storage: AsyncMeshStorage, key: str, **given: Any) -> None:
    """Store a state entry in a separate unit of work."""
    async with storage.begin(**given) as uow:
        await uow.state.put(key, b"")


async def add_nodes(storage: AsyncMeshStorage, count: int, *last: str) -> None:
    """Add `count` numbered nodes and the nodes named in `last` with one `add_many` call."""
    names = [*(f"node-{number}" for number in range(count)), *last]
    async with storage.begin() as uow:
        await uow.nodes.add_many(Node(name=name, ip_address="::1") for name in names)


@asynccontextmanager
async def storage_at_rest(url: str, watch: Watch, **settings: Any) -> AsyncGenerator[AsyncMeshStorage]:
    """Yield a storage, and check afterward that no transaction or connection has leaked."""
    async with opened(url, **settings) as storage:
        yield storage
        await assert_at_rest(storage, watch)
    await assert_eventually(lambda: watch.connections() == 0)


async def assert_at_rest(storage: AsyncMeshStorage, watch: Watch) -> None:
    """Check that no transaction is open, no connection is checked out, and the whole pool can be used."""
    await assert_eventually(lambda: not watch.busy())
    deadline = time.monotonic() + 10
    while (health := await storage.health()).pool_in_use:
        assert time.monotonic() < deadline, "connections are still lent"
    async with AsyncExitStack() as stack:
        for number in range(health.pool_size):
            uow = await stack.enter_async_context(storage.unit_of_work(timeout=10))
            await uow.state.put(f"at rest {number}", b"")
    await assert_eventually(lambda: not watch.busy() and watch.connections() <= health.pool_size + watch.listeners())
