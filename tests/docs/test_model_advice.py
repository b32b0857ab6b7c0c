"""Each limit that the manual states for models exists, and its advice avoids it."""

import re
from decimal import Decimal
from enum import Enum
from uuid import UUID, uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import MACADDR
from sqlalchemy.ext.orderinglist import ordering_list
from sqlalchemy.orm import DeclarativeBase, mapped_column, relationship
from sqlalchemy.orm.attributes import flag_modified

from mesh_storage import (
    InvalidInputError,
    LogEntry,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Message,
    Node,
    Route,
)
from tests.docs.conftest import run
from tests.support.helpers import ids, message, node


@pytest.fixture
def define(storage):
    """Return a function that defines a model with these attributes, and creates its table."""

    class Base(DeclarativeBase):
        pass

    def define_model(table, /, **attributes):
        key = mapped_column(sa.Integer, primary_key=True)
        model = type(table.title(), (Base,), {"__tablename__": table, "id": key, **attributes})
        with storage.begin() as uow:
            model.__table__.create(uow.session.connection())
        return model

    return define_model


@pytest.fixture
def accounts(storage, define):
    model = define("accounts", balance=mapped_column(sa.Integer))
    storage.repository(model).add(model(id=1, balance=100))
    return model


def test_later_writer_wins_without_a_version_column(storage, accounts):
    repository = storage.repository(accounts)
    for account in [repository.get(1), repository.get(1)]:
        account.balance -= 10
        repository.update(account)
    assert repository.get(1).balance == 90


def test_for_update_keeps_another_writer_from_reading(storage, accounts):
    with storage.begin() as first, storage.begin() as second:
        first.repository(accounts).get(1, for_update=True)
        assert second.repository(accounts).first(for_update="skip_locked") is None


def test_held_object_is_read_again_by_the_first_query_after_a_commit(storage, accounts, raw):
    with storage.unit_of_work() as uow:
        held = uow.session.get(accounts, 1)
        uow.commit()
        raw.execute("UPDATE accounts SET balance = 150")
        assert held.balance == 100
        assert uow.session.scalar(sa.select(accounts)).balance == held.balance == 150
        raw.execute("UPDATE accounts SET balance = 200")
        assert uow.repository(accounts).get(1).balance == 150
        assert uow.repository(accounts).get(1, for_update=True).balance == held.balance == 200


class Color(Enum):
    RED = "red"


@pytest.mark.parametrize(
    ("kind", "unconverted", "converted"),
    [
        (sa.Enum(Color), "RED", Color.RED),
        (sa.Uuid(), str(UUID(int=1)), UUID(int=1)),
        (sa.Numeric(4, 1), 0.1, Decimal("0.1")),
    ],
)
def test_written_object_equals_its_row_only_with_the_columns_own_type(storage, define, kind, unconverted, converted):
    model = define("samples", value=mapped_column(kind))
    samples = storage.repository(model)
    for value in (unconverted, converted):
        sample = samples.add(model(value=value))
        assert sample.value is value
        assert samples.get(sample.id).value == converted


def test_update_needs_a_text_key_whose_default_is_a_string(storage, define):
    def add_and_update(table, default):
        model = define(
            table, id=mapped_column(sa.Text, primary_key=True, default=default), size=mapped_column(sa.Integer)
        )
        sample = storage.repository(model).add(model())
        sample.size = 1
        return storage.repository(model).update(sample)

    with pytest.raises(InvalidInputError):
        add_and_update("unconverted", uuid4)
    assert add_and_update("converted", lambda: str(uuid4())).size == 1


@pytest.mark.parametrize("is_fetched", [False, True])
def test_value_of_a_trigger_needs_fetched_value(storage, define, raw, is_fetched):
    options = {"server_default": sa.FetchedValue(), "server_onupdate": sa.FetchedValue()} if is_fetched else {}
    model = define("samples", size=mapped_column(sa.Integer), twice=mapped_column(sa.Integer, **options))
    raw.execute(
        "CREATE FUNCTION twice() RETURNS trigger AS 'BEGIN NEW.twice = 2 * NEW.size; RETURN NEW; END' LANGUAGE plpgsql"
    )
    raw.execute("CREATE TRIGGER twice BEFORE INSERT OR UPDATE ON samples FOR EACH ROW EXECUTE FUNCTION twice()")
    samples = storage.repository(model)
    sample = samples.add(model(size=1))
    assert (sample.twice == 2) == is_fetched
    sample = samples.get(sample.id)
    sample.size = 2
    assert (samples.update(sample).twice == 4) == is_fetched


@pytest.fixture
def playlist(storage, define):
    model = define("playlists")
    song = define("songs", playlist_id=mapped_column(sa.ForeignKey("playlists.id")), position=mapped_column(sa.Integer))
    model.songs = relationship(song, order_by=song.position, collection_class=ordering_list("position"))
    model.query = relationship(song, lazy="dynamic", viewonly=True)
    storage.repository(model).add(model(id=1, songs=[song(id=1), song(id=2)]))
    return model, song


def test_update_of_a_parent_stores_the_positions_of_an_ordering_list(storage, playlist):
    model, song = playlist
    found = storage.repository(model).get(1, load=[model.songs])
    found.songs.insert(0, found.songs.pop())
    storage.repository(model).update(found)
    assert ids(storage.repository(song).list(order_by=song.position)) == [2, 1]


@pytest.mark.filterwarnings("ignore:.*detached")
def test_dynamic_relationship_of_a_detached_object_counts_no_rows(storage, playlist):
    model, song = playlist
    assert storage.repository(model).get(1).query.count() == 0
    assert storage.repository(song).count(song.playlist_id == 1) == 2


RELATE_A_DEVICE = """
from sqlalchemy import ForeignKey, text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship
from mesh_storage import MeshStorage, Node

class Base(DeclarativeBase):
    pass

class Device(Node):
    owner: Mapped[str | None] = mapped_column(default=None)

class Ticket(Base):
    __tablename__ = "tickets"

    id: Mapped[int] = mapped_column(primary_key=True)
    device_id: Mapped[str] = mapped_column(ForeignKey(Node.id))
    device = relationship({target})

storage = MeshStorage.open("memory:")
with storage.begin() as uow:
    uow.session.execute(text("ALTER TABLE nodes ADD owner varchar"))
    Base.metadata.create_all(uow.session.connection())
laptop = storage.repository(Device).add(Device(name="laptop", ip_address="10.0.0.7"))
assert storage.repository(Ticket).add(Ticket(device=laptop)).device_id == laptop.id
"""


@pytest.mark.heavy  # A subclass of Node would stay registered, so it needs its own process.
@pytest.mark.parametrize("target", ["Node", "Device"])
def test_relationship_must_name_the_subclass(tmp_path, target):
    status, said = run("python", "-c", RELATE_A_DEVICE.format(target=target), cwd=tmp_path)
    assert (status == 0) == (target == "Device"), said
    assert bool(re.search(r"Error: .*Device", said)) == (target == "Node")


def test_update_stores_null_for_none_despite_a_default(storage):
    node = storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", port=22))
    node.port = None
    storage.nodes.update(node)
    assert storage.nodes.get(node.id).port is None


def test_writes_keep_the_omitted_columns(storage):
    node = storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", port=22))
    storage.nodes.put(Node(id=node.id, name="gw-1", ip_address="10.0.0.2"), by=[Node.id])
    storage.nodes.update(Node(id=node.id, name="gw-1", ip_address="10.0.0.3"))
    storage.nodes.update_many(Node.id == node.id, values={"description": "roof"})
    assert storage.nodes.get(node.id).port == 22


@pytest.mark.parametrize("model", [Mesh, Node, Route])
def test_library_model_has_a_version_column(model):
    assert sa.inspect(model).version_id_col is not None


def test_commit_stores_an_in_place_change_of_an_array(storage, define):
    model = define("samples", changed=mapped_column(sa.ARRAY(sa.Text)), assigned=mapped_column(sa.ARRAY(sa.Text)))
    storage.repository(model).add(model(id=1, changed=[], assigned=[]))
    with storage.begin() as uow:
        sample = uow.session.get(model, 1)
        sample.changed.append("a")
        sample.assigned = ["a"]
    sample = storage.repository(model).get(1)
    assert (sample.changed, sample.assigned) == (["a"], ["a"])


def test_increased_version_does_not_overwrite_another_write(storage, define):
    version = mapped_column(sa.Integer)
    model = define("racks", name=mapped_column(sa.Text), version=version, __mapper_args__={"version_id_col": version})
    racks = storage.repository(model)
    rack = racks.add(model(id=1))
    rack.name = "mine"
    rack.version += 1
    racks.update_many(model.id == 1, values={"name": "theirs"})
    with pytest.raises(InvalidInputError, match="flag_modified"):
        racks.update(rack)
    assert (racks.get(1).name, racks.get(1).version) == ("theirs", 2)


@pytest.mark.heavy
def test_earlier_copy_of_a_mesh_is_overwritten_without_its_version(storage):
    with MeshStorage.open("memory:") as source:
        office = source.meshes.add(Mesh(name="office"))
        storage.meshes.add(source.meshes.get(office.id))
        office.description = "Second floor"
        source.meshes.update(office)
    office.version = None
    storage.meshes.put(office)
    assert storage.meshes.get(office.id).description == "Second floor"


def test_numeric_rejects_a_fraction_only_with_a_scale(storage, define):
    model = define("prices", rounded=mapped_column(sa.Numeric(10)), exact=mapped_column(sa.Numeric(10, 0)))
    prices = storage.repository(model)
    prices.add(model(id=1, rounded=Decimal("1.5")))
    assert prices.get(1).rounded == 2
    with pytest.raises(InvalidInputError):
        prices.add(model(id=2, exact=Decimal("1.5")))


def test_get_many_returns_a_row_under_its_normalized_key(storage, define):
    model = define("cards", id=mapped_column(MACADDR, primary_key=True))
    storage.repository(model).add(model(id="08-00-2B-01-02-03"))
    assert [*storage.repository(model).get_many(["08-00-2B-01-02-03"])] == ["08:00:2b:01:02:03"]


class Digits(sa.TypeDecorator):
    impl = sa.Integer
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return int(value)


def test_rejected_criterion_aborts_a_call_through_a_session_unless_it_has_a_savepoint(storage, define):
    model = define("codes", code=mapped_column(Digits))
    sa.event.listen(model, "load", lambda *_: None)
    with storage.unit_of_work() as uow:
        codes = uow.repository(model)
        with pytest.raises(MeshStorageError), uow.savepoint():
            codes.list(model.code == "letters")
        assert codes.count() == 0
        with pytest.raises(MeshStorageError):
            codes.list(model.code == "letters")
        with pytest.raises(MeshStorageError, match="aborted"):
            codes.count()


def test_refresh_unloads_a_relationship_unless_it_is_named(uow):
    key = uow.nodes.add(node(mesh_id=uow.meshes.add(Mesh(name="office")).id)).id
    member = uow.nodes.get(key, load=[Node.mesh])
    uow.session.refresh(member)
    assert "mesh" in sa.inspect(member).unloaded
    uow.session.refresh(member, ["mesh"])
    assert vars(member)["mesh"].name == "office"


def test_custom_status_needs_the_prefix(storage):
    assert storage.nodes.add(node(status="STATUS_DRAINING")).status == "STATUS_DRAINING"
    with pytest.raises(InvalidInputError, match="STATUS_"):
        storage.nodes.add(node("b", status="draining"))


def test_delete_many_deletes_several_nodes_by_id(storage):
    *deleted, kept = storage.nodes.add_many(map(node, "abc"))
    assert storage.nodes.delete_many(Node.id.in_(ids(deleted))) == 2
    assert ids(storage.nodes.list()) == [kept.id]


def test_flag_modified_forces_a_new_version(storage):
    gateway = storage.nodes.add(node())
    version = gateway.row_version
    flag_modified(gateway, "name")
    assert storage.nodes.update(gateway).row_version != version


def test_write_of_a_child_reaches_its_siblings(storage, define):
    tags = define("tags", fee_id=mapped_column(sa.Integer))
    owners = define("owners")
    fees = define(
        "fees",
        owner_id=mapped_column(sa.ForeignKey("owners.id")),
        owner=relationship(owners, backref="fees"),
        tags=relationship(tags, primaryjoin="Fees.id == foreign(Tags.fee_id)"),
    )
    written, sibling = fees(id=1, tags=[]), fees(id=2, tags=[])
    owner = storage.repository(owners).add(owners(id=1, fees=[written, sibling]))
    sibling.tags.append(tags(id=1))
    storage.repository(fees).update(written)
    assert storage.repository(tags).count() == 1

    fees(id=3, owner=owner)
    storage.repository(fees).add(fees(id=4, owner=owner))
    assert (ids(storage.repository(fees).list()), storage.repository(tags).count()) == ([1, 2, 3, 4], 1)


def test_model_repositories_of_messages_and_log_entries_need_every_column(storage):
    with pytest.raises(InvalidInputError, match="timestamp"):
        storage.repository(Message).add(message(1))
    storage.messages.store(message(1))

    storage.consensus_log.append(1, 1, b"binary")
    entry = storage.repository(LogEntry).get((1, 1))
    assert (entry.entry, entry.data) == (None, b"binary")
    assert storage.consensus_log.get(1).entry == b"binary"


def test_send_many_queues_the_stored_messages_last(storage):
    storage.messages.store(message(1))
    storage.messages.send_many(map(message, (1, 2, 3)))
    assert ids(storage.messages.claim("b", limit=3)) == ["m-2", "m-3", "m-1"]
