"""Setup and inspection helpers for tests. Each helper that takes a storage uses a separate unit of work."""

import threading
from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest
import sqlalchemy
from pydantic import SecretStr
from sqlalchemy import text

from mesh_storage import (
    Backlog,
    Batch,
    Delivery,
    InvalidInputError,
    MeshStorage,
    Message,
    Node,
    Page,
    Settings,
    Telemetry,
    UnitOfWork,
)
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from tests.support.processes import eventually

Raw = psycopg.Connection[Any]
"""A plain psycopg connection that bypasses the library."""

EMPTY = Backlog(0, 0, 0, 0, 0, None, ())
EVERYTHING = ["meshes", "nodes", "routes", "state", "runtime_config", "routing_table"]
HOUR = timedelta(hours=1)
LAST = 2**63 - 1
POLL = 0.02
END_OTHER_SESSIONS = """
    SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


class Undo(Exception):  # noqa: N818 - not an error
    """Raised to leave a block without committing."""


def opened(
    url: str, telemetry: Telemetry | None = None, session_class: Any = None, tenant: Any = None, **settings: Any
) -> MeshStorage:
    return MeshStorage.open(
        settings=Settings(url=SecretStr(url), **settings),
        telemetry=telemetry,
        session_class=session_class,
        tenant=tenant,
    )


def node(name: str = "a", **columns: Any) -> Node:
    return Node(name=name, ip_address="10.0.0.1", **columns)


def columns_of(entity: Any) -> dict[str, Any]:
    """Return an object's loaded attributes, without SQLAlchemy's instance state."""
    return {name: value for name, value in vars(entity).items() if name != "_sa_instance_state"}


def ids(aggregates: Iterable[Any]) -> list[str]:
    """Return the IDs of model objects. For a delivery, return the ID of its message."""
    return [each.message.id if isinstance(each, Delivery) else each.id for each in aggregates]


def run_on(session: Any, work: Callable[[Any], Any]) -> Any:
    """Call a function with the sync Session of a unit of work of either API."""
    return session.run_sync(work) if hasattr(session, "run_sync") else work(session)


def pages(page: Callable[..., Page[Any]], *arguments: Any, **options: Any) -> list[list[Any]]:
    """Return the items of each page of a listing."""
    read = [page(*arguments, **options)]
    while read[-1].next is not None:
        read.append(page(*arguments, **options, after=read[-1].next))
    return [each.items for each in read]


def listed(page: Callable[..., Page[Any]], *arguments: Any, **options: Any) -> list[Any]:
    """Return the items of all pages of a listing."""
    return [item for items in pages(page, *arguments, **options) for item in items]


def at_once(count: int, work: Callable[[], Any]) -> list[Any]:
    """Run `work` in `count` threads that start simultaneously, and return their results."""
    together = threading.Barrier(count)

    def begin(_: int) -> Any:
        together.wait(30)
        return work()

    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(begin, range(count)))


@contextmanager
def undone(uow: UnitOfWork) -> Generator[None]:
    """Run the block in a savepoint, then roll the savepoint back by raising an exception."""
    with pytest.raises(Undo), uow.savepoint():
        yield
        raise Undo


def at_commit(raw: Raw, table: str, statement: str) -> None:
    """Run a PL/pgSQL statement at commit time for each row inserted into `table`."""
    body = f"$$ BEGIN {statement}; RETURN NULL; END $$"
    raw.execute(f"CREATE FUNCTION at_commit() RETURNS trigger LANGUAGE plpgsql AS {body}")
    raw.execute(
        f"CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON {table} DEFERRABLE INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION at_commit()"
    )


@contextmanager
def trigger(raw: Raw, body: str, definition: str) -> Generator[None]:
    """Create a trigger for a block. The function can count its calls with the sequence `calls`."""
    raw.execute(f"""
        CREATE SEQUENCE calls;
        CREATE FUNCTION injected() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN {body} END $$;
        CREATE {definition} EXECUTE FUNCTION injected();
    """)
    try:
        yield
    finally:
        raw.execute("DROP FUNCTION injected CASCADE; DROP SEQUENCE calls")


@contextmanager
def occupied(storage: MeshStorage, **options: Any) -> Generator[UnitOfWork]:
    """Open a block that holds a pooled connection from the start.

    It sends no statement, which would take locks and show up in the statements and spans that tests count.
    """
    with storage.begin(**options) as uow:
        uow._transaction.connect()
        yield uow


@asynccontextmanager
async def occupied_async(storage: AsyncMeshStorage, **options: Any) -> AsyncGenerator[AsyncUnitOfWork]:
    """Open a block of an async storage that holds a pooled connection from the start, like `occupied`."""
    async with storage.begin(**options) as uow:
        await uow._transaction.connect()
        yield uow


def backend(uow: UnitOfWork) -> int:
    """Return the backend PID of a unit of work."""
    return int(uow.session.execute(text("SELECT pg_backend_pid()")).scalar_one())


def end_session(storage: MeshStorage, uow: UnitOfWork) -> None:
    """Terminate the backend of a unit of work."""
    with storage.begin() as other:
        assert other.session.execute(text(f"SELECT pg_terminate_backend({backend(uow)}, 10000)")).scalar_one()


@contextmanager
def refused(field: str, match: str | None = None) -> Generator[pytest.ExceptionInfo[InvalidInputError]]:
    """Expect the block to raise `InvalidInputError` for the given field or argument."""
    with pytest.raises(InvalidInputError, match=match) as error:
        yield error
    assert error.value.field == field


def logged(caplog: pytest.LogCaptureFixture, event: str) -> list[dict[str, Any]]:
    """Return the log records with the given `event` field."""
    return [vars(record) for record in caplog.records if vars(record).get("event") == event]


@contextmanager
def executed() -> Generator[list[str]]:
    """Yield a list that collects the SQL statements executed during the block."""
    statements: list[str] = []

    def note(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        statements.append(statement)

    def note_failed(failure: Any) -> None:
        if failure.statement is not None:
            statements.append(failure.statement)

    # A `before_cursor_execute` listener would turn off batching and caching.
    with listening("after_cursor_execute", note), listening("handle_error", note_failed):
        yield statements


@contextmanager
def listening(event, listener, target=sqlalchemy.Engine, **options):
    """Register a listener during the block, by default for all engines and their pools."""
    sqlalchemy.event.listen(target, event, listener, **options)
    try:
        yield
    finally:
        sqlalchemy.event.remove(target, event, listener)


# Shared state and the change log


def put(storage: MeshStorage, *keys: str) -> None:
    with storage.begin() as uow:
        for key in keys:
            uow.state.put(key, b"")


def stored(storage: MeshStorage) -> list[str]:
    """Return the committed keys of the shared state."""
    with storage.begin(read_only=True) as uow:
        return [entry.key for entry in uow.state.stream()]


def cursor(storage: MeshStorage) -> str:
    with storage.begin(read_only=True) as uow:
        return uow.changes.cursor()


def since(storage: MeshStorage, after: str | None, aggregates: list[str] = EVERYTHING, prefix: str = "") -> Batch:
    with storage.begin(read_only=True) as uow:
        return uow.changes.since(after, aggregates, prefix=prefix)


def keys(batch: Batch) -> list[tuple[str, str]]:
    return [(change.aggregate, change.key) for change in batch.changes]


def values(batch: Batch) -> dict[str, Any]:
    return {change.key: change.entry and change.entry.value for change in batch.changes}


# Messages and their deliveries


def at_second(timestamp: int) -> datetime:
    """Return a cutoff for messages with tiny timestamps, which `purge` would take for an age."""
    return datetime.fromtimestamp(timestamp, UTC)


def message(number: int | str, to: str = "b", **columns: Any) -> Message:
    return Message(**{"id": f"m-{number}", "from_node": "a", "to_node": to, "content": f"{number}".encode()} | columns)


def send(storage: MeshStorage, *numbers: int, **options: Any) -> None:
    with storage.begin() as uow:
        for number in numbers:
            uow.messages.send(message(number), **options)


def claim(storage: MeshStorage, receiver: str | Iterable[str] = "b", limit: int = 10, **options: Any) -> list[Delivery]:
    with storage.begin() as uow:
        return uow.messages.claim(receiver, limit=limit, **options)


def settle(storage: MeshStorage, how: str, deliveries: list[Delivery], *args: Any, **options: Any) -> Any:
    """Call the settlement method named by `how`: `ack`, `extend`, `nack` or `bury`."""
    with storage.begin() as uow:
        return getattr(uow.messages, how)(deliveries, *args, **options)


def take(storage: MeshStorage, limit: int = 1, **options: Any) -> list[str]:
    """Claim and acknowledge deliveries, and return their message IDs."""
    deliveries = claim(storage, limit=limit, **options)
    settle(storage, "ack", deliveries)
    return ids(deliveries)


def in_order(storage: MeshStorage, limit: int = 10, **options: Any) -> list[list[str]]:
    """Claim and acknowledge until no delivery is due, and return the message IDs of each claim."""
    return list(iter(lambda: take(storage, limit, **options), []))


def backlog(storage: MeshStorage, receiver: str | None = "b") -> Backlog:
    with storage.begin(read_only=True) as uow:
        return uow.messages.backlog(receiver)


def dead(storage: MeshStorage) -> Delivery:
    """Return the only dead-lettered delivery."""
    with storage.begin(read_only=True) as uow:
        (found,) = uow.messages.dead("b").items
    return found


def consume_all(
    storage: MeshStorage, handle: Callable[[UnitOfWork, Delivery], object], seconds: float = 60, **options: Any
) -> None:
    """Consume until only dead-lettered deliveries remain."""

    def is_done() -> bool:
        left = backlog(storage)
        return working.done() or not (left.due or left.leased or left.delayed or left.waiting)

    stop = threading.Event()
    with ThreadPoolExecutor(1) as threads:
        working = threads.submit(storage.consume, "b", handle, **{"poll": 0.02, "stop": stop} | options)
        try:
            assert eventually(is_done, seconds)
        finally:
            stop.set()
        working.result(30)
