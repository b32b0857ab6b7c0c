"""Cases at the edge of the precompiled writes, and of the queries that skip the search for in-place changes."""

import cProfile
import heapq
import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.mutable import MutableList
from sqlalchemy.orm import DeclarativeBase, mapped_column, object_session, relationship

from mesh_storage import AlreadyExistsError, Mesh, MeshStorage, MeshStorageError

MANY = 100
"""A block that holds this many objects decides for each query whether to compare them."""


class Base(DeclarativeBase):
    name = mapped_column(sa.Text, unique=True)


class Doc(Base):
    __tablename__ = "docs"
    id = mapped_column(sa.Integer, primary_key=True)
    body = mapped_column(JSONB)


class Triggered(Base):
    __tablename__ = "triggered"
    id = mapped_column(sa.Integer, primary_key=True)
    body = mapped_column(JSONB)


class Generated(Base):
    """The table generates `title` from the JSON value, which the model does not declare."""

    __tablename__ = "generated"
    id = mapped_column(sa.Integer, primary_key=True)
    body = mapped_column(JSONB)
    title = mapped_column(sa.Text, server_default=sa.FetchedValue())


class Capped(Base):
    """An AFTER trigger lowers `size` to 10."""

    __tablename__ = "capped"
    id = mapped_column(sa.Integer, primary_key=True)
    size = mapped_column(sa.Integer)
    doubled = mapped_column(sa.Integer, sa.Computed("size * 2", persisted=True))


class Listened(Base):
    __tablename__ = "listened"
    id = mapped_column(sa.Integer, primary_key=True)
    body = mapped_column(JSONB)


@event.listens_for(Listened, "before_update")
def derive_name(_mapper, _connection, entity):
    entity.name = entity.body["name"]


class Keyed(Base):
    __tablename__ = "keyed"
    id = mapped_column(sa.Uuid, primary_key=True)
    body = mapped_column(JSONB)


class Heap(Base):
    __tablename__ = "heaps"
    id = mapped_column(sa.Integer, primary_key=True)
    items = mapped_column(MutableList.as_mutable(JSONB()))


class Profile(Base):
    __tablename__ = "profiles"
    doc_id = mapped_column(sa.ForeignKey("docs.id"), primary_key=True)
    doc = relationship(Doc)


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as fresh:
        with MeshStorage.open(fresh) as storage, storage.begin() as uow:
            Base.metadata.create_all(uow.session.connection())
            uow.session.connection().exec_driver_sql("""
                CREATE FUNCTION derive_name() RETURNS trigger LANGUAGE plpgsql
                AS $$ BEGIN NEW.name = NEW.body->>'name'; RETURN NEW; END $$;
                CREATE TRIGGER derive_name BEFORE UPDATE ON triggered FOR EACH ROW EXECUTE FUNCTION derive_name();
                ALTER TABLE generated DROP title, ADD title text GENERATED ALWAYS AS (body->>'name') STORED;
                CREATE FUNCTION cap() RETURNS trigger LANGUAGE plpgsql
                AS $$ BEGIN UPDATE capped SET size = 10 WHERE id = NEW.id; RETURN NULL; END $$;
                CREATE TRIGGER cap AFTER UPDATE ON capped FOR EACH ROW WHEN (NEW.size > 10) EXECUTE FUNCTION cap()
            """)
        yield fresh


@pytest.fixture
def storage(url):
    with MeshStorage.open(url) as opened:
        with opened.begin() as uow:
            uow.session.execute(sa.text(f"TRUNCATE {', '.join(Base.metadata.tables)}"))
        yield opened


def fill(storage, model, count):
    storage.repository(model).add_many([model(id=n, name=f"n{n}", body={"tags": [n]}) for n in range(count)])


def test_query_makes_as_many_calls_however_many_objects_the_block_holds(storage):
    def count_calls(held_count):
        with storage.begin() as uow:
            docs = uow.repository(Doc)
            held = docs.list(limit=held_count)
            docs.get(Doc.name == "n1")
            with cProfile.Profile() as profile:
                assert docs.get(Doc.name == "n1") is held[1]
        return sum(entry.callcount for entry in profile.getstats())

    fill(storage, Doc, 3000)
    assert count_calls(3000) <= count_calls(MANY) + 10


@pytest.mark.parametrize(
    "criterion",
    [
        Doc.body["state"].astext == "done",
        sa.text("body ? 'state'"),
        sa.func.to_jsonb(Doc.__table__.table_valued(), type_=JSONB)["body"].has_key("state"),
    ],
    ids=["column", "text", "whole row"],
)
def test_query_on_json_sees_each_change_in_place(storage, criterion):
    fill(storage, Doc, MANY)
    with storage.begin() as uow:
        docs = uow.repository(Doc)
        for count, doc in enumerate(docs.list()[::20]):
            assert [docs.count(criterion) for _ in range(3)] == [count] * 3
            doc.body["state"] = "done"


def test_commit_stores_an_equal_value_of_another_type_after_repeated_scans(storage):
    fill(storage, Doc, MANY)
    with storage.begin() as uow:
        docs = uow.repository(Doc).list()
        for _ in range(3):
            uow.commit()
        docs[1].body["tags"][0] = True
    assert storage.repository(Doc).get(1).body["tags"][0] is True


@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("column", [Triggered.name, Listened.name, Generated.title], ids=str)
def test_query_sees_a_column_that_is_derived_from_json(storage, column, in_session):
    fill(storage, column.class_, MANY)
    with storage.begin() as uow:
        rows = uow.repository(column.class_)
        held = rows.list()
        held[0].body["name"] = "derived"
        if in_session:
            assert uow.session.scalar(sa.select(sa.func.count()).where(column == "derived")) == 1
        else:
            assert rows.count(column == "derived") == 1


@pytest.mark.parametrize("call", ["commit", "update", "put"])
def test_computed_column_shows_the_change_of_an_after_trigger(storage, call):
    rows = storage.repository(Capped)
    capped = rows.add(Capped(id=1, size=1))
    if call == "commit":
        with storage.begin() as uow:
            capped = uow.repository(Capped).get(1)
            capped.size = 50
    elif call == "update":
        capped.size = 50
        capped = rows.update(capped)
    else:
        capped = rows.put(Capped(id=1, size=50))
    assert capped.doubled == 20


def test_rollback_restores_a_mesh_whose_key_was_put_and_deleted_again(storage):
    stored = storage.meshes.add(Mesh(name="replaced", description="stored"))
    with storage.unit_of_work() as uow:
        original = uow.meshes.get(stored.id)
        original.description = "rolled back"
        uow.meshes.delete(uow.meshes.update(original))
        replacement = uow.meshes.put(Mesh(id=stored.id, name="replacement"))
        uow.meshes.delete(replacement)
    assert sa.inspect(original).detached
    assert original.description == "stored"


def test_second_object_for_another_form_of_a_key_shows_the_change(storage):
    with storage.begin() as uow:
        rows = uow.repository(Keyed)
        held = rows.add_many([Keyed(id=str(uuid.UUID(int=n)), name=f"n{n}", body={}) for n in range(MANY)])
        held[0].body["x"] = 1
        rows.get(Keyed.name == "n0").body["y"] = 2
    assert storage.repository(Keyed).get(uuid.UUID(int=0)).body == {"x": 1, "y": 2}


def test_flush_compares_an_edited_object_whose_list_reports_no_change(storage):
    fill(storage, Doc, 1)
    storage.repository(Heap).add(Heap(id=1, items=[5]))
    with storage.begin() as uow:
        _held = uow.repository(Doc).get(0)
        heap = uow.repository(Heap).get(1)
        heapq.heappush(heap.items, 1)
        heap.name = "edited"
        uow.session.flush()
    assert storage.repository(Heap).get(1).items == [1, 5]


@pytest.mark.parametrize("name", ["before_commit", "after_commit", "before_flush", "after_flush"])
def test_listener_on_the_session_of_an_object_is_called(storage, name):
    fill(storage, Doc, 1)
    calls = []
    with storage.begin() as uow:
        doc = uow.repository(Doc).get(0)
        event.listen(object_session(doc), name, lambda *_: calls.append(name))
        doc.name = "edited"
    assert calls == [name]


def test_new_object_replaces_a_deleted_one_whose_key_comes_from_its_parent(storage):
    fill(storage, Doc, 1)
    storage.repository(Profile).add(Profile(doc_id=0, name="old"))
    with storage.begin() as uow:
        doc = uow.session.get(Doc, 0)
        uow.session.delete(uow.session.get(Profile, 0))
        uow.session.add(Profile(doc=doc, name="new"))
    assert storage.repository(Profile).get(0).name == "new"


def test_put_by_name_keeps_the_key_of_the_row_and_refuses_that_of_another(storage):
    rows = storage.repository(Keyed)
    first, second = rows.add_many([Keyed(id=uuid.uuid4(), name=name, body={}) for name in "ab"])
    assert rows.put(Keyed(id=uuid.uuid4(), name="a", body={"x": 1}), by=["name"]).id == first.id
    with pytest.raises(AlreadyExistsError):
        rows.put(Keyed(id=second.id, name="a", body={"x": 2}), by=["name"])
    assert [row.body for row in rows.list(order_by="name")] == [{"x": 1}, {}]


def test_savepoint_whose_block_has_caught_an_error_is_rolled_back(storage):
    def add_and_catch(uow):
        with uow.savepoint():
            uow.repository(Doc).add(Doc(id=1))
            with pytest.raises(MeshStorageError):
                uow.repository(Doc).count(sa.text("1 / 0 = 1"))

    with storage.begin() as uow:
        with pytest.raises(MeshStorageError, match="an earlier call"):
            add_and_catch(uow)
        uow.repository(Doc).add(Doc(id=2))
    assert [doc.id for doc in storage.repository(Doc).list()] == [2]
