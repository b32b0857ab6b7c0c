"""Compare direct calls, such as `storage.node_states.put`, with connection pools in autocommit mode.

Every call is one durable transaction, and every implementation has 10 connections. The workloads need `psycopg-pool`.
asyncpg is measured if it is installed.
"""

import asyncio
import importlib
import importlib.util
import itertools
from collections.abc import Awaitable, Callable, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from pydantic import SecretStr

from benchmarks.baselines import plain
from benchmarks.harness.comparison import Baseline, Benchmark, Round, Workload, last_a_second
from benchmarks.harness.database import Database
from benchmarks.harness.latency_proxy import HOST, latency_proxy
from benchmarks.harness.samples import CONTENT, NODE_STATE, encode, new_number
from mesh_storage import MeshStorage, Message, Settings
from mesh_storage.aio import AsyncMeshStorage

PSYCOPG = "psycopg pool"
ASYNCPG = "asyncpg pool"
UNBATCHED = "auto_batch=False"
CHART_TASKS = (1, 4, 16, 64, 256)
"""The numbers of tasks in the chart of heartbeat throughput."""
_CONNECTIONS = 10
_DELAY_S = 0.001
_KEYS = 20_000
"""The number of distinct nodes that send heartbeats, and of distinct keys that are read."""
_KEY_STRIDE = 7_919
"""A prime, so that consecutive calls use rows on different pages, and no key repeats until all keys have been used."""
_RECEIVERS = 100
_WARM_UP_CALLS_PER_CALLER = 3
_MIN_WARM_UP_CALLS = 50


@dataclass(frozen=True)
class Operation:
    """A call, implemented with the library and with handwritten SQL. Each call is identified by a unique number."""

    name: str
    call: Callable[[Any, int, int], Any]
    """Makes the call, given a sync or async storage, the call's number and the number of distinct keys."""
    sql: str
    parameters: Callable[[int, int], tuple[object, ...]]
    """Returns the parameters of `sql`, given the call's number and the number of distinct keys."""
    count_written: str | None = None
    """A query that counts the rows written by the calls numbered `first` to `last`. None for a read."""


def _key(prefix: str, number: int, keys: int) -> str:
    return f"{prefix}-{1 + number * _KEY_STRIDE % keys}"


def _state(number: int) -> dict[str, Any]:
    return {**NODE_STATE, "uptime_s": number}


def _message(number: int) -> Message:
    return Message(id=f"direct-{number}", from_node="node-a", to_node=f"node-{number % _RECEIVERS}", content=CONTENT)


def _message_row(number: int, _keys: int) -> tuple[object, ...]:
    return f"direct-{number}", "node-a", f"node-{number % _RECEIVERS}", CONTENT


_NUMBERS = "generate_series(%(first)s::bigint, %(last)s::bigint) AS n"
_COUNT_MESSAGES = f"SELECT count(*) FROM {_NUMBERS} JOIN mesh_messages AS m ON m.id = 'direct-' || n"
HEARTBEAT = Operation(
    "heartbeat",
    lambda storage, number, keys: storage.node_states.put(_key("node", number, keys), _state(number)),
    plain.HEARTBEAT,
    lambda number, keys: (_key("node", number, keys), encode(_state(number))),
    f"""
    SELECT count(*) FROM {_NUMBERS} JOIN mesh_node_state ON node_id = 'node-' || 1 + mod(n * {_KEY_STRIDE}, %(keys)s)
    WHERE state -> 'uptime_s' = to_jsonb(n)
    """,
)
STORE = Operation(
    "store",
    lambda storage, number, _keys: storage.messages.store(_message(number)),
    plain.STORE_MESSAGE,
    _message_row,
    _COUNT_MESSAGES,
)
SEND = Operation(
    "send",
    lambda storage, number, _keys: storage.messages.send(_message(number)),
    plain.SEND_MESSAGE,
    _message_row,
    f"{_COUNT_MESSAGES} JOIN mesh_deliveries AS d ON d.message_id = m.id AND d.receiver = m.to_node WHERE m.queued",
)
READ = Operation(
    "read",
    lambda storage, number, keys: storage.state.get(_key("key", number, keys)),
    plain.GET_UNEXPIRED_STATE,
    lambda number, keys: (_key("key", number, keys),),
)


class _Calls:
    """Numbers the calls of each turn, and verifies afterwards that all of the turn's writes were committed."""

    def __init__(self, operation: Operation, database: Database) -> None:
        self.operation = operation
        self.keys = min(database.rows, _KEYS)
        self._database = database
        self._numbers = list[int]()

    def next_turn(self, calls: int) -> Iterator[int]:
        """Return an iterator over `calls` new numbers. All callers share the iterator."""
        self._numbers = list(itertools.islice(new_number, calls))
        return iter(self._numbers)

    def verify(self) -> None:
        """Count the rows that the last turn wrote, using a separate connection."""
        if self.operation.count_written is not None:
            bounds = {"first": self._numbers[0], "last": self._numbers[-1], "keys": self.keys}
            with self._database.connection(autocommit=True) as connection:
                [(written,)] = connection.execute(self.operation.count_written, bounds).fetchall()
            assert written == len(self._numbers), f"{written} of {len(self._numbers)} calls were committed"


@dataclass(frozen=True)
class _Address:
    """The server's address, as a URL for the library and as connection arguments for the baselines."""

    url: str
    arguments: dict[str, Any]

    def settings(self, *, auto_batch: bool) -> Settings:
        return Settings(url=SecretStr(self.url), pool_size=_CONNECTIONS, auto_batch=auto_batch)

    def psycopg_pool(self, class_name: str) -> Any:
        """Return an unopened psycopg pool that prepares each statement on first use."""
        arguments = {**self.arguments, "autocommit": True, "prepare_threshold": 0}
        pool_class = getattr(importlib.import_module("psycopg_pool"), class_name)
        return pool_class(kwargs=arguments, min_size=_CONNECTIONS, open=False)

    def asyncpg_pool(self) -> Any:
        """Return an unopened asyncpg pool that skips the default reset query, which would cost a round trip."""
        return importlib.import_module("asyncpg").create_pool(
            **{name: self.arguments[name] for name in ("host", "port", "user")},
            database=self.arguments["dbname"],
            ssl=False,
            min_size=_CONNECTIONS,
            max_size=_CONNECTIONS,
            reset=_do_nothing,
        )


async def _do_nothing(_connection: object) -> None:
    pass


@contextmanager
def _address(database: Database, *, delayed: bool) -> Generator[_Address]:
    """Yield the address of the server's Unix socket, or of a proxy that adds 1 ms in each direction."""
    arguments = database.connect_arguments
    if not delayed:
        yield _Address(database.url, arguments)
        return
    with latency_proxy(f"{arguments['host']}/.s.PGSQL.{arguments['port']}", _DELAY_S) as port:
        url = f"postgresql://{arguments['user']}@{HOST}:{port}/{arguments['dbname']}?sslmode=disable"
        yield _Address(url, {**arguments, "host": HOST, "port": port, "sslmode": "disable"})


@contextmanager
def _in_threads(calls: _Calls, address: _Address, threads: int) -> Generator[tuple[Round, dict[str, Round]]]:
    """Yield the rounds of the sync API and of its baselines."""
    operation = calls.operation
    keys = calls.keys
    with ExitStack() as stack:
        executor = stack.enter_context(ThreadPoolExecutor(threads))

        def round_of(call: Callable[[int], object]) -> Round:
            def caller(numbers: Iterator[int]) -> None:
                for number in numbers:
                    assert call(number) is not None

            return lambda count: _wait(executor.map(caller, [calls.next_turn(count)] * threads))

        def by_library(*, auto_batch: bool) -> Round:
            storage = stack.enter_context(MeshStorage.open(settings=address.settings(auto_batch=auto_batch)))
            return round_of(lambda number: operation.call(storage, number, keys))

        pool = stack.enter_context(address.psycopg_pool("ConnectionPool"))
        pool.wait()

        def by_psycopg(number: int) -> object:
            with pool.connection() as connection:
                return connection.execute(operation.sql, operation.parameters(number, keys), binary=True).fetchone()

        yield by_library(auto_batch=True), {PSYCOPG: round_of(by_psycopg), UNBATCHED: by_library(auto_batch=False)}


def _wait(results: Iterator[None]) -> None:
    for _ in results:
        pass


@contextmanager
def _in_tasks(calls: _Calls, address: _Address, tasks: int) -> Generator[tuple[Round, dict[str, Round]]]:
    """Yield the rounds of the async API and of its baselines."""
    operation = calls.operation
    keys = calls.keys
    stack = AsyncExitStack()

    def round_of(call: Callable[[int], Awaitable[object]]) -> Round:
        async def caller(numbers: Iterator[int]) -> None:
            for number in numbers:
                assert await call(number) is not None

        async def run(count: int) -> None:
            await asyncio.gather(*map(caller, [calls.next_turn(count)] * tasks))

        return lambda count: runner.run(run(count))

    async def by_library(*, auto_batch: bool) -> Round:
        opening = AsyncMeshStorage.open(settings=address.settings(auto_batch=auto_batch))
        storage = await stack.enter_async_context(opening)
        return round_of(lambda number: operation.call(storage, number, keys))

    async def by_psycopg() -> Round:
        pool = await stack.enter_async_context(address.psycopg_pool("AsyncConnectionPool"))
        await pool.wait()

        async def call(number: int) -> object:
            async with pool.connection() as connection:
                cursor = await connection.execute(operation.sql, operation.parameters(number, keys), binary=True)
                return await cursor.fetchone()

        return round_of(call)

    async def by_asyncpg() -> Round:
        pool = await stack.enter_async_context(address.asyncpg_pool())
        sql = operation.sql % tuple(f"${position + 1}" for position in range(operation.sql.count("%s")))
        return round_of(lambda number: pool.fetchrow(sql, *operation.parameters(number, keys)))

    with asyncio.Runner() as runner:
        try:
            baselines = {PSYCOPG: runner.run(by_psycopg()), UNBATCHED: runner.run(by_library(auto_batch=False))}
            if importlib.util.find_spec("asyncpg"):
                baselines[ASYNCPG] = runner.run(by_asyncpg())
            yield runner.run(by_library(auto_batch=True)), baselines
        finally:
            runner.run(stack.aclose())


@contextmanager
def _benchmark(
    operation: Operation, callers: int, kind: str, database: Database, *, delayed: bool
) -> Generator[Benchmark]:
    calls = _Calls(operation, database)
    open_rounds = _in_tasks if kind == "task" else _in_threads
    with _address(database, delayed=delayed) as address, open_rounds(calls, address, callers) as (ours, rounds):
        for run in (ours, *rounds.values()):  # Open all connections, and prepare the statement on each of them.
            run(max(_MIN_WARM_UP_CALLS, callers * _WARM_UP_CALLS_PER_CALLER))
        lengthen = last_a_second if callers > 1 else lambda run: run
        baselines = [Baseline(name, lengthen(run)) for name, run in rounds.items()]
        # Commit latency drifts during a round. Alternating all implementations exposes them equally to that drift.
        yield Benchmark(lengthen(ours), baselines, cleanup=calls.verify)
    if operation in (STORE, SEND):  # Restore the table sizes for the next workload.
        with database.connection(autocommit=True) as connection:
            connection.execute("TRUNCATE mesh_deliveries")
            connection.execute("DELETE FROM mesh_messages WHERE id LIKE 'direct-%'")
            connection.execute("VACUUM mesh_messages")


def workload_name(operation: Operation, callers: int, kind: str, *, delayed: bool = False) -> str:
    """Return the name of a workload. `kind` is "task" or "thread"."""
    suffix = ", 1 ms each way" if delayed else ""
    return f"direct: {operation.name}, {callers} {kind}{'s' if callers > 1 else ''}{suffix}"


def _workload(operation: Operation, callers: int, kind: str, calls: int, *, delayed: bool = False) -> Workload:
    return Workload(
        workload_name(operation, callers, kind, delayed=delayed),
        partial(_benchmark, operation, callers, kind, delayed=delayed),
        calls,
        quick_calls=max(10, callers),
        turns=12 if callers == 1 else 1,  # With many callers, a turn must be long enough to reach a steady state.
    )


WORKLOADS = [
    *(
        _workload(operation, 1, kind, 60 if delayed else 1200, delayed=delayed)
        for delayed, kind, operation in itertools.product((False, True), ("thread", "task"), (HEARTBEAT, STORE, READ))
    ),
    _workload(HEARTBEAT, 4, "task", calls=1_200),
    _workload(HEARTBEAT, 16, "task", calls=2_400),
    _workload(HEARTBEAT, 64, "task", calls=3_200),
    _workload(HEARTBEAT, 256, "task", calls=5_120),
    _workload(STORE, 256, "task", calls=3_840),
    _workload(SEND, 256, "task", calls=3_840),
    _workload(HEARTBEAT, 40, "thread", calls=3_200),
    _workload(READ, 40, "thread", calls=6_000),
]
