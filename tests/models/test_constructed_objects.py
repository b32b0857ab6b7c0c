"""Repositories write constructed objects, which have attribute history and may have passed through `init` listeners."""

import contextlib
import copy
import logging

import pytest
from sqlalchemy import inspect, orm

from mesh_storage import Mesh, Message, Node, Route, StateEntry
from tests.support.helpers import listening
from tests.support.processes import python

NODE, SOURCE, TARGET = (f"node_{number:026}" for number in (1, 2, 3))

MESH = f"mesh_{1:026}"


ROWS = {  # The constructor's arguments, starting with the key, then an attribute and another value for it.
    Node: ({"id": NODE, "name": "a", "ip_address": "10.0.0.1", "public_key": "old"}, "public_key", "new"),
    Mesh: ({"id": MESH, "name": "a", "public_key": "old"}, "public_key", "new"),
    Route: ({"id": f"route_{1:026}", "source_node_id": SOURCE, "target_node_id": TARGET, "cost": 1}, "cost", 2),
    StateEntry: ({"key": "k", "value": b"old"}, "value", b"new"),
}


@pytest.fixture
def storage(mesh_storage):
    mesh_storage.nodes.add_many([Node(id=key, name=key, ip_address="10.0.0.9") for key in (SOURCE, TARGET)])
    return mesh_storage


def build(model, **values):
    return model(**ROWS[model][0] | values)


def key_of(model):
    return next(iter(ROWS[model][0].values()))


def changes(entity):
    histories = {attribute.key: attribute.history for attribute in inspect(entity).attrs}
    return {name: tuple(map(list, history)) for name, history in histories.items() if history.has_changes()}


def columns(entity):
    return {column.key: getattr(entity, column.key) for column in inspect(type(entity)).column_attrs}


def events(caplog):
    return [record.event for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("method", ["add", "put", "update"])
def test_retry_of_edited_new_node(storage, caplog, method):
    node = build(Node) if method == "add" else Node(**columns(storage.nodes.add(build(Node))))
    node.port = 1
    node.labels["site"] = "ams"
    for end in ("rollback", "commit"):
        with storage.unit_of_work() as uow:
            getattr(uow.nodes, method)(node)
            getattr(uow, end)()
    read = storage.nodes.get(NODE)
    assert (read.port, read.labels, read.row_version) == (1, {"site": "ams"}, node.row_version)
    assert changes(node) == {}
    assert events(caplog) == []


@pytest.mark.parametrize("model", [Node, Mesh, Route], ids=lambda model: model.__name__)
def test_retry_of_form_that_has_joined_the_session(storage, model):
    _, name, value = ROWS[model]
    version = "row_version" if model is Node else "version"
    read = storage.repository(model).add(build(model))
    form = build(model, **{name: value, version: getattr(read, version)})
    for end in ("rollback", "commit"):
        with storage.unit_of_work() as uow:
            uow.repository(model).update(form)
            uow.session.add(form)
            getattr(uow, end)()
    assert getattr(storage.repository(model).get(key_of(model)), name) == value


def test_put_of_edited_new_node_keeps_other_columns(storage):
    storage.nodes.add(build(Node, port=22, labels={"site": "ams"}))
    node = Node(name="a", ip_address="10.0.0.2")
    node.description = "edited"
    storage.nodes.put(node)
    read = storage.nodes.get(NODE)
    assert (read.port, read.labels, read.description) == (22, {"site": "ams"}, "edited")


def test_edit_of_a_rolled_back_node_does_not_store_it(storage, caplog):
    with storage.begin() as uow:
        with contextlib.suppress(KeyError), uow.savepoint():
            node = uow.nodes.add(build(Node))
            raise KeyError
        node.port = 1
    assert inspect(node).transient
    assert storage.nodes.find(NODE) is None
    assert events(caplog) == []


def test_runtime_writes_of_edited_new_objects(storage, caplog):
    storage.state.put("k", b"old")
    entry, message = build(StateEntry), Message(id="m", from_node="a", to_node="b", content=b"old")
    entry.value = message.content = b"new"
    for end in ("rollback", "commit"):
        with storage.unit_of_work() as uow:
            uow.state.update(entry)
            uow.messages.store(message)
            getattr(uow, end)()
    assert (storage.state.get("k").value, storage.messages.get("m").content) == (b"new", b"new")
    assert events(caplog) == []


def test_node_can_be_updated_after_bulk_save_objects(storage):
    node = build(Node)
    with storage.begin() as uow:
        uow.session.bulk_save_objects([node], return_defaults=True)
    node.port = 22
    storage.nodes.update(node)
    assert storage.nodes.get(NODE).port == 22


@pytest.mark.parametrize("adder", ["nodes", "session"])
def test_retried_add_replaces_a_deleted_node(storage, adder):
    storage.nodes.add(build(Node))
    node = build(Node, public_key="new")
    for end in ("rollback", "commit"):
        with storage.unit_of_work() as uow:
            uow.session.delete(uow.session.get(Node, NODE))
            getattr(uow, adder).add(node)
            uow.session.flush()
            getattr(uow, end)()
    assert storage.nodes.get(NODE).public_key == "new"


@pytest.fixture
def instant_defaults():
    """Set the column defaults in every constructor, as `force_instant_defaults()` of sqlalchemy-utils does."""

    def add_defaults(entity, _args, keywords):
        for name, column in inspect(type(entity)).columns.items():
            if default := column.default:
                keywords.setdefault(name, default.arg(None) if default.is_callable else default.arg)

    with listening("init", add_defaults, orm.Mapper):
        yield


@pytest.mark.usefixtures("instant_defaults")
@pytest.mark.parametrize("prefers_id", [False, True])
def test_put_does_not_write_instant_defaults_over_stored_values(storage, prefers_id):
    storage.nodes.add(build(Node, port=22))
    node = Node(name="a", ip_address="10.0.0.2")
    assert node.port == 8443
    node.public_key = ""
    (storage.repository(Node) if prefers_id else storage.nodes).put(node)
    read = storage.nodes.get(NODE)
    assert (read.ip_address, read.port, read.public_key) == ("10.0.0.2", 22, "")


@pytest.mark.usefixtures("instant_defaults")
def test_put_of_a_copy_does_not_write_instant_defaults_over_stored_values(storage):
    storage.nodes.add(build(Node, port=22))
    stored = storage.nodes.put(copy.copy(Node(name="a", ip_address="10.0.0.2")))
    assert (stored.ip_address, stored.port, stored.public_key) == ("10.0.0.2", 22, "old")


@pytest.mark.usefixtures("instant_defaults")
def test_message_with_instant_defaults_gets_the_time_of_the_database(storage):
    assert storage.messages.store(Message(id="m", from_node="a", to_node="b", content=b"")).timestamp > 0


UNFINISHED_MODELS = """
from sqlalchemy import ForeignKey, Integer
from sqlalchemy.orm import mapped_column, relationship
from mesh_storage import Message
from mesh_storage.models import Base

class Rack(Base):  # racks.py
    __tablename__ = "racks"
    id = mapped_column(Integer, primary_key=True)
    slots = relationship("Slot")

PING = Message(id="ping", content=b"")  # A constant of a module that is imported in between.

class Slot(Base):  # slots.py
    __tablename__ = "slots"
    id = mapped_column(Integer, primary_key=True)
    rack_id = mapped_column(ForeignKey("racks.id"))

print(len(Rack(slots=[Slot()]).slots))
"""


def test_runtime_entry_is_constructed_before_all_models_are_imported():
    assert python(UNFINISHED_MODELS) == "1"


def test_flush_with_a_deletion_accepts_a_key_that_a_listener_has_yet_to_convert(storage):
    node = build(Node, id=[NODE])
    with storage.begin() as uow, listening("before_flush", lambda *_: setattr(node, "id", NODE), uow.session):
        uow.session.delete(uow.session.get(Node, SOURCE))
        uow.session.add(node)
        uow.session.flush()
    assert [stored.id for stored in storage.nodes.list()] == [NODE, TARGET]
