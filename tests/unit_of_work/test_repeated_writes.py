"""A write that is rolled back and repeated stores what a first attempt stores."""

import random
import subprocess
import sys
from contextvars import copy_context

import pytest
from sqlalchemy import JSON, Integer, Text, TypeDecorator, event, inspect, select
from sqlalchemy.orm import DeclarativeBase, mapped_column

from mesh_storage import (
    AlreadyExistsError,
    ConfigEntry,
    LogEntry,
    Mesh,
    Message,
    Node,
    NodeState,
    Route,
    RoutingEntry,
    StateEntry,
)
from tests.support.both_apis import without_pooler
from tests.support.helpers import message, node, undone
from tests.support.model_rows import MODELS, PARENTS, build_values, list_columns
from tests.support.processes import ROOT
from tests.unit_of_work.repeated_writes import CASES, ROLLBACKS, ModelWrites, repeat

TEXTS = ("old", "new", "other")


class Base(DeclarativeBase):
    pass


class Upper(TypeDecorator):
    impl = Text
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value and value.upper()


class SiteColumns:
    id = mapped_column(Integer, primary_key=True)
    name = mapped_column(Text, unique=True)
    plain = mapped_column(Text)
    defaulted = mapped_column(Text, default="python")
    served = mapped_column(Text, server_default="server")
    document = mapped_column(JSON)
    decorated = mapped_column(Upper)


class Site(SiteColumns, Base):
    __tablename__ = "sites"


class AuditedSite(SiteColumns, Base):
    __tablename__ = "audited_sites"


for listener in ("before_insert", "before_update"):  # Its writes then use a Session.
    event.listen(AuditedSite, listener, lambda *_: None)


def writes_of_library_model(storage, model):
    """Vary every column that the mapper has, apart from those that identify the row or that it cannot do without."""
    with storage.begin() as uow:
        uow.session.connection().exec_driver_sql(PARENTS)
    variants = [build_values(model, variant) for variant in range(3)]
    mapped = list_columns(model)
    names = {Mesh: ["name"], Node: ["mesh_id", "name"]}.get(model)
    key = {name: variants[0][name] for name in names or [name for name in mapped if mapped[name].primary_key]}
    required = {}
    columns = {}
    for name, column in mapped.items():
        if name in key or column.primary_key:
            continue
        if column.nullable or column.server_default is not None:
            columns[name] = [values[name] for values in variants]
        else:
            required[name] = variants[0][name]
    return ModelWrites(storage, model, columns, key=key, required=required, by=[Mesh.name] if model is Mesh else None)


def writes_of(storage, model):
    if model in MODELS:
        return writes_of_library_model(storage, model)
    with storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
    columns = dict.fromkeys(("plain", "defaulted", "served", "document", "decorated"), TEXTS)
    return ModelWrites(storage, model, columns, key={"name": "a"}, by=[model.name])


@pytest.mark.parametrize("model", [Mesh, Node, Route, LogEntry, Site, AuditedSite])
@pytest.mark.parametrize("count", [60, pytest.param(len(CASES), marks=pytest.mark.heavy)])
def test_repeated_write_of_a_model_stores_the_same_row(storage, model, count):
    differences = writes_of(storage, model).find_differences(random.Random(model.__name__).sample(CASES, count))
    assert not differences, "\n".join(differences)


@pytest.mark.heavy
@pytest.mark.guarantee(name="retries")
def test_repeated_write_of_a_node_subclass_stores_the_same_row(mesh_storage_url):
    command = [sys.executable, "-m", "tests.unit_of_work.node_subclass_program", mesh_storage_url]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_id_of_a_rejected_node_does_not_decide_what_put_matches(storage):
    stored = storage.nodes.add(node())
    rejected = node(port=22)
    with pytest.raises(AlreadyExistsError):
        storage.nodes.add(rejected)
    assert storage.repository(Node).put(rejected).id == stored.id
    assert storage.nodes.get(stored.id).port == 22


def test_savepoint_undoes_an_edit_although_another_context_has_opened_the_block(mesh_storage):
    """FastAPI runs a sync dependency and its endpoint in different contexts."""
    outside = mesh_storage.nodes.add(node(port=10))
    block = mesh_storage.begin()
    uow = copy_context().run(block.__enter__)
    with undone(uow):
        outside.port += 1
        uow.nodes.update(outside)
    outside.port += 100
    uow.nodes.update(outside)
    copy_context().run(block.__exit__, None, None, None)
    assert mesh_storage.nodes.get(outside.id).port == 110


def update_entry(name, model, origin, old, new):
    """Return a function that stores an entry, and returns the write of its new value."""

    def prepare(storage):
        entry = getattr(storage, name).put("k", old)
        key_name, value_name, *_ = inspect(model).columns.keys()
        if origin != "read":
            optional = [column.key for column in inspect(model).columns if column.key not in (key_name, value_name)]
            entry = model(**{key_name: "k"}, **dict.fromkeys(optional if origin == "constructed with None" else ()))
        setattr(entry, value_name, new)
        return lambda uow: getattr(uow, name).update(entry)

    return prepare


def write_messages(method, **columns):
    def prepare(_storage):
        messages = [message(number, **columns) for number in range(10)]
        return lambda uow: getattr(uow.messages, method)(messages if method.endswith("many") else messages[0])

    return prepare


def append_entries(**columns):
    def prepare(_storage):
        entries = [LogEntry(term=1, index=index, **columns) for index in (1, 2)]
        return lambda uow: uow.consensus_log.append_many(entries)

    return prepare


ENTRIES = [
    ("state", StateEntry, b"old", b"new"),
    ("runtime_config", ConfigEntry, "old", None),
    ("routing_table", RoutingEntry, "old", {"via": None}),
    ("node_states", NodeState, {"up": True}, {"up": None}),
]
RUNTIME_WRITES = {
    **{
        f"{name} {origin}": (model, update_entry(name, model, origin, *values))
        for name, model, *values in ENTRIES
        for origin in ("read", "constructed", "constructed with None")
    },
    **{
        f"{method} {columns}": (Message, write_messages(method, **columns))
        for method in ("store", "store_many", "send", "send_many")
        for columns in ({}, {"timestamp": None, "queued": None}, {"timestamp": 7})
    },
    "log": (LogEntry, append_entries(entry={"set": None})),
    "log of None": (LogEntry, append_entries(entry=None, data=None, created_at=None)),
    "log of bytes": (LogEntry, append_entries(entry=None, data=b"set")),
}


@pytest.mark.parametrize("rollback", ROLLBACKS)
def test_repeated_write_of_a_runtime_repository_stores_the_same_rows(storage, rollback):
    def store(model, prepare, rollback):
        error = repeat(storage, prepare(storage), rollback)
        table = model.__table__
        columns = [column for column in table.c if column.name not in ("created_at", "updated_at", "version")]
        columns = [column == 7 if column.name == "timestamp" else column for column in columns]
        with storage.begin() as uow:
            rows = uow.session.execute(select(*columns).order_by(*table.primary_key)).all()
            due = uow.messages.backlog("b").due
            uow.messages.delete_many(Message.to_node == "b")
            uow.session.execute(table.delete())
        return error, rows, due

    for name, write in RUNTIME_WRITES.items():
        first, repeated = (store(*write, how) for how in (None, rollback))
        assert first[1], name
        assert repeated == first, name


@without_pooler
def test_run_clears_a_key_again_after_a_conflict(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url) as storage:
        storage.nodes.add(node(region_id="eu", public_key="revoked", port=22))
        storage.runtime_config.put("revision", 0)
        inventory = [node(region_id=None, public_key=None)]

        def synchronize(uow):
            revision = uow.runtime_config.get("revision")
            uow.nodes.put_many(inventory)
            if revision.value == 0:
                with storage.begin() as other:
                    other.runtime_config.put("revision", 1)
            revision.value += 1
            uow.runtime_config.update(revision)

        storage.run(synchronize)
        stored = storage.nodes.get_by_name("a")
        assert storage.runtime_config.value("revision") == 2
        assert (stored.region_id, stored.public_key, stored.port) == (None, None, 22)
