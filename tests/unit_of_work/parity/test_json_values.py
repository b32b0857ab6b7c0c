"""A change through an attribute is stored and visible to queries, and the caller's reuse of a value is not."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import joinedload
from sqlalchemy.orm.attributes import flag_modified

from mesh_storage import InvalidInputError, Node
from tests.unit_of_work.parity.models import IS_FAILING, Disk, DiskState, Document, Event, Host, Report, Role

FLUSHES = {
    "get": lambda uow: uow.repository(Role).get(1),
    "query": lambda uow: uow.session.scalar(sa.select(Role).limit(1)),
    "text": lambda uow: uow.session.scalar(sa.text("SELECT 1")),
    "add": lambda uow: uow.repository(Event).add(Event(text="")),
    "put": lambda uow: uow.repository(Role).put(Role(id=3, name="")),
    "update_many": lambda uow: uow.repository(Role).update_many(sa.true(), values={"name": ""}),
    "runtime": lambda uow: uow.state.put("key", b""),
}


def read_data(read, key, table="documents"):
    (data,) = read(f"SELECT data FROM {table} WHERE id = {key}")
    return data


@pytest.mark.parametrize("flush", FLUSHES)
@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("model", [Document, Report])
def test_change_through_an_attribute_survives_a_flush_in_between(storage, read, model, is_new, flush):
    def compute(number):
        FLUSHES[flush](uow)
        return number

    with storage.begin() as uow:
        if is_new:
            uow.session.add(entity := model(id=1, data={"items": []}))
        else:
            entity = uow.repository(model).get(101)
            entity.data = {"items": []}
        entity.data["items"].append(compute(1))
        entity.data = {**entity.data}
        entity.data["items"].append(compute(2))
        entity.data = {**entity.data}
        entity.data.update(count=compute(3))
    assert read_data(read, entity.id, model.__tablename__) == {"items": [1, 2], "count": 3}


def test_change_of_a_stored_object_survives_an_explicit_flush(storage, read):
    with storage.begin() as uow:
        document = uow.repository(Document).get(101)
        document.lines = []
        document.lines.append(uow.session.flush() or "a")
    assert read("SELECT lines FROM documents WHERE id = 101") == [["a"]]


@pytest.mark.parametrize("case", ["unset", "assigned", "outdated"])
def test_change_of_labels_survives_a_query_in_between(storage, case):
    with storage.begin() as uow:
        uow.session.add(node := Node(name="gw-1", ip_address="::1", **({} if case == "unset" else {"labels": {}})))
        if case == "outdated":
            uow.commit()
        node.labels.update(name=uow.nodes.get_by_name("gw-1").name)
    assert storage.nodes.get(node.id).labels == {"name": "gw-1"}


def test_flagged_change_of_the_callers_value_is_stored_after_a_flush(in_session, read):
    @in_session
    def _(session):
        data = {}
        session.add(document := Document(id=1, data=data))
        session.flush()
        data["id"] = document.id
        flag_modified(document, "data")

    assert read_data(read, 1) == {"id": 1}


def test_flag_is_refused_if_the_value_and_its_copy_have_both_changed(storage):
    with storage.unit_of_work() as uow:
        data = {}
        uow.session.add(document := Document(id=1, data=data))
        uow.session.flush()
        data["a"] = document.data["b"] = 1
        with pytest.raises(InvalidInputError, match="assign the one to store"):
            flag_modified(document, "data")
        uow.rollback()


def test_snapshot_of_an_assigned_value_does_not_receive_its_changes(storage, read):
    with storage.begin() as uow:
        document = uow.repository(Document).get(101)
        document.data = {}
        uow.session.add(Document(id=1, before=document.data))
        document.data.update(roles=uow.repository(Role).count())
        uow.session.add(Document(id=2, before=document.data))
        document.data.update(again=uow.repository(Role).count())
    assert read("SELECT coalesce(before, data) FROM documents WHERE id < 102 ORDER BY id") == [
        {},
        {"roles": 2},
        {"roles": 2, "again": 2},
    ]


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("is_nested", [False, True])
def test_loop_that_changes_one_value_for_each_object_is_refused(storage, is_new, is_nested):
    with pytest.raises(InvalidInputError, match="assign a copy"), storage.begin() as uow:
        data = {}
        for document in [Document(id=1), Document(id=2)] if is_new else uow.repository(Document).list():
            data["id"] = document.id
            document.data = {"context": data} if is_nested else data
            uow.session.add(document)
            uow.repository(Role).count()


def test_flag_does_not_bring_back_the_value_of_the_insert(in_session, read):
    @in_session
    def _(session):
        session.add(document := Document(id=1, data={"version": 1}))
        session.flush()
        document.data = {"version": 2}
        session.flush()
        document.data["seen"] = True
        flag_modified(document, "data")

    assert read_data(read, 1) == {"version": 2, "seen": True}


@pytest.mark.parametrize("is_assigned", [False, True])
@pytest.mark.parametrize("wrap", [dict, lambda data: {"items": data["items"]}])
def test_shallow_snapshot_of_a_changed_value_does_not_receive_its_changes(storage, read, is_assigned, wrap):
    with storage.begin() as uow:
        document = uow.repository(Document).get(101)
        if is_assigned:
            document.data = {"items": []}
        document.data["state"] = "open"
        uow.session.add(Document(id=1, data=wrap(document.data)))
        document.data["items"].append(uow.repository(Role).count())
    assert (read_data(read, 1)["items"], read_data(read, 101)["items"]) == ([], [2])


def test_change_of_a_part_that_a_new_object_has_borrowed_from_another_is_refused(storage):
    with pytest.raises(InvalidInputError, match="assign a copy"), storage.begin() as uow:
        document = uow.repository(Document).get(101)
        uow.session.add(Document(id=1, data={}))
        uow.repository(Role).count()
        document.data["log"] = []
        uow.session.add(Document(id=2, before=dict(document.data)))
        document.data["log"].append(uow.repository(Role).count())


@pytest.mark.parametrize("call", ["flush", "update", "put"])
def test_value_may_be_reused_after_a_write_that_a_query_has_anticipated(storage, read, call):
    batch = [1]
    with storage.begin() as uow:
        uow.session.add(document := Document(id=1, data=batch))
        uow.repository(Role).count()
        if call == "flush":
            uow.session.flush()
        else:
            getattr(uow.repository(Document), call)(document)
        batch.clear()
    assert read_data(read, 1) == [1]


def test_part_that_was_inserted_into_a_list_may_be_reused_after_a_commit(storage, raw, read):
    raw.execute("""UPDATE documents SET data = '{"items": [[1]]}'""")
    with storage.begin() as uow:
        items = uow.repository(Document).get(101).data["items"]
        (stored,) = items
        items.insert(0, batch := [2])
        uow.commit()
        batch.clear()
        stored.append(3)
    assert read_data(read, 101) == {"items": [[2], [1, 3]]}


@pytest.mark.parametrize("patches", [False, True])
def test_former_labels_no_longer_change_the_node(storage, patches):
    node_id = storage.nodes.add(Node(name="gw-1", ip_address="::1", labels={"site": "ams"})).id
    with storage.begin() as uow:
        node = uow.nodes.get(node_id)
        former = node.labels
        if patches:
            uow.nodes.patch(node_id, {"labels": {"site": "ams"}})
        else:
            node.labels = {"site": "ams"}
        former.clear()
    assert storage.nodes.get(node_id).labels == {"site": "ams"}


def test_change_survives_a_get_after_a_rollback_of_nothing(storage, read):
    with storage.begin() as uow:
        document = uow.repository(Document).get(101)
        uow.commit()
        uow.rollback()
        document.data["items"].append(1)
        assert uow.session.get(Document, 101) is document
    assert read_data(read, 101)["items"] == [1]


def put_at(data, path, part):
    *parents, key = path
    for parent in parents:
        data = data[parent]
    data[key] = part


@pytest.mark.parametrize("path", [["new"], ["items"], ["limits", "new"]])
@pytest.mark.parametrize("flushes", [False, True])
def test_part_may_be_reused_after_a_commit(storage, read, path, flushes):
    batch = [1]
    with storage.begin() as uow:
        document = uow.repository(Document).get(101)
        put_at(document.data, path, batch)
        if flushes:
            uow.session.flush()
        uow.commit()
        committed = read_data(read, 101)
        batch.clear()
    storage.repository(Document).update(document)
    assert read_data(read, 101) == document.data == committed


@pytest.mark.parametrize("model", [Document, Report])
def test_assigned_value_may_be_reused_after_the_commit_that_follows_its_flush(storage, read, model):
    data = {"items": [1]}
    with storage.begin() as uow:
        entity = uow.repository(model).get(101)
        entity.data = data
        uow.repository(Role).count()
        uow.commit()
        data["items"].append("token")
    assert read_data(read, 101, model.__tablename__) == {"items": [1]}


def test_part_may_be_reused_after_a_direct_update(storage, read):
    documents = storage.repository(Document)
    document = documents.get(102)
    document.data["items"] = batch = [1]
    documents.update(document)
    batch.clear()
    documents.update(document)
    assert read_data(read, 102) == {"items": [1]}


def test_parts_that_were_read_stay_the_objects_own_across_commits(storage, read):
    with storage.begin() as uow:
        data = uow.repository(Document).get(101).data
        parts = data["items"], data["limits"]["cpu"]
        for number in (2, 3):
            for part in parts:
                part.append(number)
            uow.commit()
    assert read_data(read, 101) == {"items": [2, 3], "limits": {"cpu": [1, 2, 3]}}


def count_joined(uow, link):
    return len(
        uow.session.scalars(sa.select(Host).where(Host.id == 101).options(joinedload(link))).unique().one().failing
    )


def find_first_ranked(uow):
    return uow.repository(Host).get(101, load=[joinedload(Host.ranked)]).ranked[0].id == 102


QUERIES = {
    "any": lambda uow: uow.repository(Host).count(Host.disks.any(IS_FAILING)),
    "subquery": lambda uow: len(uow.repository(Host).list(Host.id.in_(sa.select(Disk.host_id).where(IS_FAILING)))),
    "text": lambda uow: uow.repository(Host).count(
        sa.text("id IN (SELECT host_id FROM disks WHERE health ? 'rank' AND health->>'state' = 'failing')")
    ),
    "nodes": lambda uow: uow.nodes.count(sa.exists().where(IS_FAILING)),
    "view by key": lambda uow: uow.repository(DiskState).get(101).state == "failing",
    "view": lambda uow: uow.repository(DiskState).count(DiskState.state == "failing"),
    "view in the session": lambda uow: uow.session.scalar(
        sa.select(sa.func.count()).where(DiskState.state == "failing")
    ),
    "join": lambda uow: len(uow.session.scalars(sa.select(Host.id).join(Host.failing)).all()),
    "joinedload": lambda uow: count_joined(uow, Host.failing),
    "order of a joinedload": find_first_ranked,
    "load": lambda uow: len(uow.repository(Host).get(101, load=[Host.failing]).failing),
}


@pytest.mark.parametrize("query", QUERIES)
@pytest.mark.parametrize("held", [0, 50])
def test_query_sees_a_change_in_place_of_another_table(storage, raw, query, held):
    raw.execute("INSERT INTO disks SELECT n, NULL, '{}' FROM generate_series(1, %s) AS n", [held])
    storage.nodes.add(Node(name="gw-1", ip_address="::1"))
    with storage.begin() as uow:
        disks = {disk.id: disk for disk in uow.repository(Disk).list()}
        disks[101].health.update(state="failing", rank=3)
        assert QUERIES[query](uow) == 1
