"""Tests that SQLAlchemy engine events fire for repository statements, in the sync and async APIs."""

from collections.abc import Callable, Iterator
from typing import Any

import psycopg
import pytest
from sqlalchemy import Engine, event, select
from sqlalchemy.engine import ExceptionContext, ExecutionContext
from sqlalchemy.exc import DisconnectionError, IntegrityError, InvalidatePoolError

from mesh_storage import AlreadyExistsError, ConfigurationError, MeshStorage, MeshStorageError, UnavailableError
from tests.support import both_apis, reusable_database
from tests.support.helpers import node

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

Listen = Callable[..., None]


@pytest.fixture
def listen() -> Iterator[Listen]:
    """Yield a function that registers a listener on all engines until the test ends."""
    listening: list[tuple[str, Callable[..., Any]]] = []

    def add(name: str, listener: Callable[..., Any], **options: bool) -> None:
        event.listen(Engine, name, listener, **options)
        listening.append((name, listener))

    yield add
    for name, listener in listening:
        event.remove(Engine, name, listener)


def test_cursor_execute_listeners_share_one_execution_context(storage: MeshStorage, listen: Listen) -> None:
    heard: list[Any] = []

    def before(connection: Any, _cursor: Any, statement: str, _p: Any, context: ExecutionContext, many: bool) -> None:
        assert context.engine is connection.engine
        assert context.statement == statement
        assert (context.dialect.name, context.executemany, context.compiled, many) == ("postgresql", False, None, False)
        context.began = statement  # type: ignore[attr-defined]

    def after(_c: Any, cursor: Any, statement: str, _p: Any, context: Any, _m: bool) -> None:
        heard.append((statement == context.began, cursor.rowcount))

    listen("before_cursor_execute", before)
    listen("after_cursor_execute", after)
    with storage.begin() as uow:
        uow.nodes.add(node())
        assert len(list(uow.nodes.stream())) == 1
    assert heard == [(True, 1), (True, 1)]


def test_before_cursor_execute_listener_can_rewrite_statement(storage: MeshStorage, listen: Listen) -> None:
    def comment(_c: Any, _cursor: Any, statement: str, parameters: Any, _context: Any, _m: bool) -> tuple[str, Any]:
        return f"{statement} /* noted */", parameters

    listen("before_cursor_execute", comment, retval=True)
    sent: list[str] = []
    listen("after_cursor_execute", lambda *given: sent.append(given[2]))
    with storage.begin() as uow:
        assert uow.nodes.count() == 0
    assert [each.endswith("/* noted */") for each in sent] == [True]


@pytest.mark.parametrize("both", [False, True], ids=["alone", "beside a listener to statements"])
def test_handle_error_listener_receives_standard_sqlalchemy_exception_context(
    storage: MeshStorage, listen: Listen, both: bool
) -> None:
    told: list[ExceptionContext] = []
    listen("handle_error", told.append)
    if both:
        listen("before_cursor_execute", lambda *_: None)
    storage.run(lambda uow: uow.nodes.add(node()))
    with pytest.raises(AlreadyExistsError), storage.begin() as uow:
        uow.nodes.add(node())
    (failure,) = told
    assert isinstance(failure.original_exception, psycopg.errors.UniqueViolation)
    assert isinstance(failure.sqlalchemy_exception, IntegrityError)
    assert failure.execution_context is not None
    assert failure.statement == failure.execution_context.statement
    assert str(failure.statement).startswith("INSERT INTO nodes")
    assert (failure.is_disconnect, failure.is_pre_ping, failure.chained_exception) == (False, False, None)


def test_handle_error_listener_can_replace_exception(storage: MeshStorage, listen: Listen) -> None:
    listen("handle_error", lambda _: MeshStorageError("taken"))
    storage.run(lambda uow: uow.nodes.add(node()))
    with pytest.raises(MeshStorageError, match="taken"), storage.begin() as uow:
        uow.nodes.add(node())


@pytest.mark.parametrize(("name", "returned"), [("before_execute", (select(1), [], {})), ("do_execute", True)])
def test_listener_cannot_silently_drop_a_write(storage, listen, name, returned):
    storage.state.count()
    listen(name, lambda *_: returned, retval=True)
    with pytest.raises(ConfigurationError, match=f"a {name} listener"):
        storage.state.put("k", b"")


def test_listener_cursor_describes_its_latest_statement(storage, listen):
    heard = []

    def query(_connection, cursor, *_):
        heard.append(cursor.statusmessage)
        cursor.execute("VALUES (1), (2)")
        heard.extend([cursor.rowcount, cursor.description[0].name, [*cursor]])

    storage.state.count()
    listen("after_cursor_execute", query)
    assert storage.state.count() == 0
    assert heard == ["SELECT 1", 2, "column1", [(1,), (2,)]]


@pytest.mark.parametrize("error", [DisconnectionError, InvalidatePoolError])
def test_checkout_fails_after_listener_rejects_two_connections(storage, listen, error):
    errors = [error(), error()]

    def reject(*_):
        if errors:
            raise errors.pop()

    listen("checkout", reject)
    with pytest.raises(UnavailableError, match="rejected two"), storage.begin():
        pass
    assert storage.state.count() == 0


def test_database_error_in_checkout_listener_is_translated(storage, listen):
    listen("checkout", lambda connection, *_: connection.cursor().execute("SELECT 1 / 0"))
    with pytest.raises(MeshStorageError) as raised:
        storage.state.count()
    assert raised.value.sqlstate == "22012"
