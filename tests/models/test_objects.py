"""Tests of library models as Python objects: construction, copying, pickling, events, output and subclassing."""

import copy
import pickle
import subprocess
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from fastapi.encoders import jsonable_encoder
from pydantic import BaseModel, ConfigDict
from sqlalchemy import DateTime, event, inspect, select
from sqlalchemy.orm import validates

from mesh_storage import LogEntry, Mesh, MeshStorage, Node, StateEntry, UnitOfWork
from mesh_storage.models.inspection import attribute_names, table_of
from tests.models.conftest import Alert, Gateway, node, store_one_of_each
from tests.support.helpers import columns_of

COPIES: dict[str, Callable[[Any], Any]] = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "pickle": lambda each: pickle.loads(pickle.dumps(each)),  # noqa: S301 - trusted data
    "first pickle protocol": lambda each: pickle.loads(pickle.dumps(each, 0)),  # noqa: S301 - trusted data
}


def test_datetime_column_of_app_model_is_timezone_aware() -> None:
    kind = table_of(Alert).c.until.type
    assert isinstance(kind, DateTime)
    assert kind.timezone


@contextmanager
def listening(target: Any, name: str, listener: Any) -> Generator[None]:
    event.listen(target, name, listener)
    try:
        yield
    finally:
        event.remove(target, name, listener)


def test_model_constructor_accepts_backref_defined_by_app_model(storage: MeshStorage) -> None:
    values: dict[str, Any] = {"alerts": [Alert(text="down"), Alert(text="up")]}
    assert vars(node(alerts=[]))["alerts"] == []
    storage.run(lambda uow: uow.session.add(node(**values)))
    with storage.begin(read_only=True) as uow:
        alerts = uow.session.scalars(select(Alert).join(Alert.node).where(Node.name == "node-a")).all()
        assert sorted(each.text for each in alerts) == ["down", "up"]
        with pytest.raises(TypeError, match="'alarms' is an invalid keyword"):
            node(alarms=[])


@pytest.mark.parametrize("model", [Node, LogEntry])
def test_model_constructor_rejects_unknown_attributes(model: Any) -> None:
    with pytest.raises(TypeError, match=f"'nme' is an invalid keyword argument for {model.__name__}"):
        model(nme=1)


@pytest.mark.parametrize(("model", "name"), [(Node, "port"), (LogEntry, "term")])
def test_attribute_set_listener_fires_in_model_constructor(model: Any, name: str) -> None:
    heard: list[Any] = []
    model(**{name: 1})
    with listening(getattr(model, name), "set", lambda _entity, value, *_: heard.append(value)):
        setattr(model(**{name: 2}), name, 3)
        model()
    assert ("_sa_instance_state" in vars(model(**{name: 4}))) == (model is Node)
    assert heard == [2, 3]


def test_init_listener_can_change_constructor_arguments() -> None:
    heard: list[Any] = []

    def note(_node: Node, _args: Any, values: dict[str, Any]) -> None:
        heard.append(values["name"])
        values.setdefault("region_id", "north")

    with listening(Node, "init", note):
        assert node("a").region_id == "north"
        assert node("b", region_id="south").region_id == "south"
    assert node("c").region_id is None
    assert heard == ["a", "b"]


def test_before_insert_listener_fires_on_session_flush(uow: UnitOfWork) -> None:
    heard: list[str] = []
    with listening(Node, "before_insert", lambda _mapper, _connection, target: heard.append(target.name)):
        uow.session.add(node())
        uow.session.flush()
    assert heard == ["node-a"]


class Shown(BaseModel):
    """A pydantic response model for a node."""

    model_config = ConfigDict(from_attributes=True)

    id: str
    name: str
    port: int
    created: datetime


@pytest.mark.parametrize("taken", [False, True], ids=["read", "in a session"])
def test_pydantic_and_fastapi_serialize_mapped_attributes_without_join_key_hash(uow: UnitOfWork, taken: bool) -> None:
    stored = uow.nodes.get(uow.nodes.add(node()).id)
    mesh = uow.meshes.add(Mesh(name="main"))
    uow.meshes.set_join_key(mesh.id, "secret")
    found = uow.meshes.get(mesh.id)
    if taken:
        uow.session.add_all([stored, mesh])
        found = uow.session.scalars(select(Mesh)).one()
    shown = Shown.model_validate(stored)
    assert (shown.id, shown.name, shown.created) == (stored.id, "node-a", stored.created)
    assert list(jsonable_encoder(stored)) == list(attribute_names(Node))
    for each in (mesh, found):
        assert sorted(jsonable_encoder(each)) == sorted(attribute_names(Mesh))
        assert "scrypt" not in repr(each) + repr(vars(each)) + pickle.dumps(each).decode("latin-1")


def test_model_instance_dict_contains_only_mapped_attributes_and_the_state(uow: UnitOfWork) -> None:
    assert list(vars(LogEntry(term=1, index=1, entry={}))) == ["term", "index", "entry"]
    returned = store_one_of_each(uow)
    read = [uow.nodes.get(returned[0].id), *uow.nodes.page().items, *uow.nodes.stream(), uow.consensus_log.get(1)]
    for entity in (*returned, *read):
        assert columns_of(entity).keys() == {*attribute_names(type(entity))}


@pytest.mark.parametrize("touched", [False, True])
@pytest.mark.parametrize("how", COPIES)
def test_copied_object_keeps_transient_or_detached_state_of_original(
    storage: MeshStorage, how: str, touched: bool
) -> None:
    stored = storage.run(lambda uow: uow.node_states.put("n", {"load": [1]}))
    new = Gateway(name="gateway", ip_address="10.0.0.2")
    if touched:
        assert inspect(stored).detached
        assert inspect(new).transient
    copied, other = COPIES[how](stored), COPIES[how](new)
    assert (inspect(copied).detached, inspect(other).transient) == (True, True)
    assert inspect(copied) is not inspect(stored)
    assert inspect(other) is not inspect(new)
    copied.state, other.name = {"load": [3]}, "other"
    assert not inspect(stored).modified
    assert (stored.state, new.name) == ({"load": [1]}, "gateway")
    storage.run(lambda uow: uow.session.add_all([copied, other]))
    with storage.begin(read_only=True) as uow:
        assert uow.node_states.get("n").state == {"load": [3]}
        assert uow.nodes.get_by_name("other").ip_address == "10.0.0.2"


def test_pickled_object_keeps_pending_changes(storage: MeshStorage) -> None:
    stored = storage.run(lambda uow: uow.nodes.add(node()))
    stored.port = 5
    storage.run(lambda uow: uow.session.add(COPIES["pickle"](stored)))
    assert storage.run(lambda uow: uow.nodes.get(stored.id).port) == 5


class Labelled(Node):
    """A `Node` subclass with a custom constructor, a validator and an unmapped attribute."""

    def __init__(self, name: str, **values: Any) -> None:
        self.label = name.upper()
        super().__init__(name=name, ip_address="10.0.0.1", **values)

    @validates("port")
    def check_port(self, _key: str, port: int) -> int:
        assert port != 1
        return port


def test_node_subclass_can_define_constructor_and_validators(uow: UnitOfWork) -> None:
    labelled = Labelled("edge", port=8443)
    assert (labelled.label, labelled.name, labelled.port) == ("EDGE", "edge", 8443)
    with pytest.raises(AssertionError):
        Labelled("edge", port=1)
    with pytest.raises(TypeError, match="colour"):
        Labelled("edge", colour="red")
    assert uow.nodes.get(uow.nodes.add(labelled).id).port == 8443


@pytest.mark.heavy
def test_subclass_with_extra_columns_does_not_break_base_repository(mesh_storage_url: str) -> None:
    """The test uses a separate process, because the subclass permanently adds its columns to the table metadata."""
    done = subprocess.run(
        [sys.executable, "-c", WITH_COLUMNS, mesh_storage_url], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


ROOT = Path(__file__).parents[2]
WITH_COLUMNS = """
import sys
from sqlalchemy import select, text
from sqlalchemy.orm import Mapped
from mesh_storage import InvalidInputError, MeshStorage, Node

class Device(Node):
    rack: Mapped[str | None]

with MeshStorage.open(sys.argv[1]) as storage:
    with storage.begin() as uow:
        uow.session.execute(text("ALTER TABLE nodes ADD rack text"))
        uow.session.add(Device(name="device", ip_address="10.0.0.1", rack="r1"))
        uow.nodes.add(Node(name="a", ip_address="10.0.0.1"))
        uow.nodes.add_many([Node(name="b", ip_address="10.0.0.1")])
        names = ["device", "a", "b"]
        assert sorted(each.name for each in uow.nodes.stream()) == sorted(names)
        assert sorted(node.name for node, _ in uow.nodes.with_state()) == sorted(names)
        found = uow.nodes.get_by_name("device")
        assert type(found) is Node and uow.nodes.get(found.id).port == 8443
        device = uow.session.get(Device, found.id)
        found.port = 5
        uow.nodes.update(found)
        device.rack = "r1"
        assert uow.session.scalars(select(Device.rack).where(Device.name == "device")).one() == "r1"
    batch = next(storage.watch("nodes"))
    assert sorted(change.entry.name for change in batch.changes) == sorted(names)
    try:
        with storage.begin() as uow:
            uow.nodes.add(Device(name="other", ip_address="10.0.0.1", rack="r2"))
    except InvalidInputError as error:
        assert "uow.session" in str(error), error
    else:
        raise SystemExit("its rack was lost")
"""


def test_node_subclass_with_separate_table_raises_error_suggesting_foreign_key() -> None:
    with pytest.raises(TypeError, match=r"foreign key to nodes"):
        type("Gate", (Node,), {"__tablename__": "gates"})


def test_repr_of_expired_object_shows_primary_key(storage: MeshStorage) -> None:
    stored = storage.run(lambda uow: uow.nodes.add(node()))
    with storage.begin() as uow:
        key = stored.id
        uow.session.add(stored)
        uow.session.expire(stored)
        assert repr(stored) == f"Node(id={key!r})"


@pytest.mark.parametrize("protocol", [0, pickle.HIGHEST_PROTOCOL])
def test_pickled_entry_remembers_whether_it_is_new(storage: MeshStorage, protocol: int) -> None:
    entries = [StateEntry(key="new", value=b""), storage.state.put("stored", b"")]
    loaded = pickle.loads(pickle.dumps(entries, protocol))  # noqa: S301 - the test's own data
    assert [inspect(entry).transient for entry in loaded] == [True, False]
