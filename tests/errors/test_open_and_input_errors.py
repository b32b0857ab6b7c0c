"""Tests of the errors raised when opening a storage and when passing invalid input."""

import pickle
import re
import socket
import traceback
from enum import Enum, IntEnum
from pathlib import Path
from typing import Any

import pytest

from mesh_storage import (
    AlreadyExistsError,
    ConfigurationError,
    InvalidInputError,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Message,
    Node,
    Route,
    SchemaMismatchError,
    Settings,
    StorageTimeoutError,
    UnavailableError,
    UnitOfWork,
    testing,
)
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.aio._unit_of_work_context import AsyncUnitOfWorkContext
from mesh_storage.sync._unit_of_work_context import UnitOfWorkContext
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open
from tests.support.timing import warm_up

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage
unchanged = both_apis.unchanged
uow = both_apis.uow


@pytest.mark.parametrize("url", ["mysql://host/db", "postgresql:///db?no_such=1", "nonsense"])
def test_invalid_url_raises_configuration_error_naming_setting(open_storage: Open, url: str) -> None:
    with pytest.raises(ConfigurationError, match="url"), open_storage(url):
        pass


def test_password_never_appears_in_connection_error(open_storage: Open) -> None:
    for url in ("postgresql://user:hidden word@host/db", "postgresql://user:hiddenword@127.0.0.1:1/db"):
        with pytest.raises((ConfigurationError, UnavailableError)) as error, open_storage(url):
            pass
        shown = "".join(traceback.TracebackException.from_exception(error.value).format())
        assert "hidden" not in re.sub(r"(?m)^    .*$", "", shown)  # Ignore the source code lines of the traceback.


def test_unreachable_server_raises_retryable_unavailable_error(open_storage: Open, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        port = listening.getsockname()[1]
    for url in (f"postgresql://user@127.0.0.1:{port}/mesh", f"postgresql:///mesh?host={tmp_path}"):
        with pytest.raises(UnavailableError) as error, open_storage(url):
            pass
        assert error.value.retryable
        assert error.value.__cause__ is not None


def test_missing_schema_error_suggests_upgrade_command(
    open_storage: Open, mesh_storage_databases: testing.Databases
) -> None:
    with mesh_storage_databases.fresh(with_schema=False) as url:
        with (
            pytest.raises(SchemaMismatchError, match=r"mesh-storage upgrade \(or alembic upgrade head\)"),
            open_storage(url),
        ):
            pass
        with pytest.raises(UnavailableError), open_storage(url.replace("/mesh_storage_", "/no_such_")):
            pass


def test_duplicate_name_error_reports_constraint_and_is_picklable(uow: UnitOfWork) -> None:
    with pytest.raises(AlreadyExistsError) as error, uow.savepoint():
        uow.meshes.add_many([Mesh(name="taken"), Mesh(name="taken")])
    copy = pickle.loads(pickle.dumps(error.value))  # noqa: S301 - trusted data
    for each in (error.value, copy):
        assert (each.sqlstate, each.constraint, each.retryable) == ("23505", "mesh_mesh_name_key", False)
        assert str(each) == str(error.value)
    assert isinstance(error.value.__cause__, Exception)
    assert uow.meshes.count() == 0


@pytest.mark.parametrize("url", ["http://:hush@host", "redis://:hush@host:port", "redis://:hush@host?socket_timeout=x"])
def test_invalid_redis_url_is_rejected_without_leaking_password(storage: MeshStorage, url: str) -> None:
    with pytest.raises(ConfigurationError, match="redis_url") as caught:
        storage.cached(url)
    assert "hush" not in f"{caught.value!r} {caught.value.__cause__!r}"


def _nodes(**last: Any) -> list[Node]:
    return [Node(**{"name": f"n{number}", "ip_address": "h", **(last if number == 7 else {})}) for number in range(9)]


WHOSE: dict[str, tuple[Any, str]] = {
    "a node's port": (lambda uow: uow.nodes.add_many(_nodes(port=0)), "Node.port .*'n7'"),
    "a taken name": (lambda uow: uow.nodes.add_many(_nodes(name="n1")), "Node.name 'n1'"),
    "a node that is not there": (
        lambda uow: uow.routes.add(Route(source_node_id=f"node_{0:026}", target_node_id=f"node_{1:026}")),
        f"Route.source_node_id 'node_{0:026}'",
    ),
    "the name of a node": (lambda uow: uow.nodes.get("n1"), "'n1'.*get_by_name"),
    "a name that is not there": (lambda uow: uow.nodes.get_by_name("n1"), "for 'n1'$"),
    "a name like an id": (lambda uow: uow.nodes.get("node_1"), "'node_1'.*get_by_name"),
    "an id": (lambda uow: uow.nodes.add_many(_nodes(id="none")), "Node.id .*'n7'"),
    "a route to itself": (
        lambda uow: uow.routes.add_many([Route(source_node_id=f"node_{1:026}", target_node_id=f"node_{1:026}")]),
        f"Route.target_node_id .*'node_{1:026}'",
    ),
    "a message": (
        lambda uow: uow.messages.send_many(
            [Message(id=f"m{number}", from_node="a", to_node="b" if number else "", content=b"") for number in range(3)]
        ),
        "Message.to_node .*'m0'",
    ),
    "bytes": (lambda uow: uow.state.put_many({"a": b"", "b": "", "c": b""}), "StateEntry.value .*'b'"),
    "JSON": (lambda uow: uow.runtime_config.put_many({"a": 1, "b": float("nan")}), "ConfigEntry.value .*'b'"),
    "a state": (lambda uow: uow.node_states.put_many({"a": 1, "b": {1: 2}}), "NodeState.state .*'b'"),
    "an entry of the log": (
        lambda uow: uow.consensus_log.append_many([(1, 1, {}), (1, 2, {1}), (1, 3, {})]),
        r"LogEntry.entry .*\(2\)",
    ),
    "a key": (lambda uow: uow.state.get_many(["a", "", "b"]), "StateEntry.key .*item 2"),
}


@pytest.mark.parametrize("whose", WHOSE)
def test_error_message_identifies_offending_field_and_object(uow: UnitOfWork, whose: str) -> None:
    call, said = WHOSE[whose]
    with pytest.raises(MeshStorageError, match=said):
        call(uow)


@pytest.mark.parametrize("limit", [{"timeout": 0.3}, {}], ids=["timeout", "lock_timeout"])
def test_row_lock_timeout_error_names_table(open_storage: Open, mesh_storage_url: str, limit: dict[str, Any]) -> None:
    with open_storage(mesh_storage_url, **({} if limit else {"lock_timeout": 0.3})) as storage, storage.begin() as uow:
        uow.state.put("k", b"1")
        warm_up(storage)
        with pytest.raises(StorageTimeoutError, match="a row of mesh_state"), storage.begin(**limit) as other:
            other.state.put("k", b"2")


def test_table_lock_timeout_error_names_table(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.routing_table.replace_all({})
        warm_up(storage)
        with pytest.raises(StorageTimeoutError, match=r"mesh_routing_table.*lock"), storage.begin(timeout=0.3) as other:
            other.routing_table.put("a", 1)


class Status(str, Enum):  # noqa: UP042 - must not be a StrEnum
    """A string enum as commonly used with pydantic: each member is a `str`, but `str(member)` is not its value."""

    CONNECTED = "STATUS_CONNECTED"


class Port(IntEnum):
    """An integer enum, whose members psycopg would send by name."""

    HTTPS = 443


def test_enum_members_are_stored_by_value(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.nodes.add(Node(name="a", ip_address="h", status=Status.CONNECTED, port=Port.HTTPS))
        uow.nodes.add_many([Node(name="b", ip_address="h", status=Status.CONNECTED, port=Port.HTTPS)])
        uow.session.add(Node(name="c", ip_address="h", status=Status.CONNECTED, port=Port.HTTPS))
        page = uow.nodes.page(status=Status.CONNECTED, limit=2)
        items = [*page.items, *uow.nodes.page(status=Status.CONNECTED, after=page.next).items]
        assert {(type(each.status), each.status, each.port) for each in items} == {(str, "STATUS_CONNECTED", 443)}
        uow.state.put(Status.CONNECTED, b"1")
        assert uow.state.get("STATUS_CONNECTED").key == "STATUS_CONNECTED"
        assert list(uow.state.get_many([Status.CONNECTED])) == ["STATUS_CONNECTED"]
        assert len(items) == 3
        for value in (Port.HTTPS, {"port": Port.HTTPS, "large": 1e300}):
            uow.runtime_config.put("k", value)
            assert uow.runtime_config.value("k") == value


@pytest.mark.parametrize("scope", [UnitOfWorkContext, AsyncUnitOfWorkContext])
def test_unentered_unit_of_work_error_suggests_with_statement(scope: type[Any]) -> None:
    with pytest.raises(AttributeError, match=r"with statement.*uow\.nodes"):
        scope.__new__(scope).nodes  # noqa: B018


@pytest.mark.parametrize("storage_class", [MeshStorage, AsyncMeshStorage])
def test_settings_in_place_of_the_url_get_a_hint(storage_class):
    with pytest.raises(InvalidInputError, match=r"use open\(settings="):
        storage_class.open(Settings(url="memory:"))


def test_async_storage_that_was_not_awaited_says_so():
    with pytest.raises(AttributeError, match="'nodes'; await it, or pass lazy=True"):
        AsyncMeshStorage.open("memory:").nodes.count()
