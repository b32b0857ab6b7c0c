"""One edit changes one row: writes copy their arguments and values, and a commit refuses an edit that it would lose."""

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.orm.attributes import flag_modified

from mesh_storage import ConflictError, InvalidInputError, MeshStorageError, Node, Route
from tests.support.helpers import ids, refused, undone
from tests.unit_of_work.tracking.models import Rack, Report, Site

WRITES = {
    "add": lambda uow, report: uow.repository(Report).add(report),
    "put": lambda uow, report: uow.repository(Report).put(report),
    "session.add": lambda uow, report: (uow.session.add(report), uow.session.flush()),
    "session.merge": lambda uow, report: (uow.session.merge(report), uow.session.flush()),
}


@pytest.mark.parametrize("write", WRITES)
def test_edit_of_a_value_does_not_change_the_row_that_was_given_it(storage, raw, write):
    with storage.begin() as uow:
        document = uow.repository(Report).add(Report(id=1, data={"limits": {"cpu": 1}}))
        WRITES[write](uow, Report(id=2, data=document.data))
        WRITES[write](uow, Report(id=3, data={"before": document.data["limits"]}))
        document.data["limits"]["cpu"] = 2
    assert dict(raw.execute("SELECT id, data FROM reports")) == {
        1: {"limits": {"cpu": 2}},
        2: {"limits": {"cpu": 1}},
        3: {"before": {"cpu": 1}},
    }


@pytest.mark.parametrize("write", WRITES)
def test_rows_survive_the_reuse_of_a_list(storage, raw, write):
    readers = []
    with storage.begin() as uow:
        for number in (1, 2):
            readers.append(str(number))
            WRITES[write](uow, Report(id=number, readers=readers))
            uow.commit()
            readers.clear()
    assert dict(raw.execute("SELECT id, readers FROM reports")) == {1: ["1"], 2: ["2"]}


def test_value_that_was_read_stays_the_objects_own_after_a_reload(storage):
    with storage.begin() as uow:
        report = uow.repository(Report).add(Report())
        data = report.data
        for key in "cba":
            uow.repository(Report).get(report.id, for_update=True)
            data[key] = 1
            uow.commit()
    assert storage.repository(Report).get(report.id).data == {"a": 1, "b": 1, "c": 1}


def test_read_only_block_may_change_an_entry_in_place(storage):
    storage.node_states.put("a", {"owner": "ada"})
    with storage.begin(read_only=True) as uow:
        uow.node_states.get("a").state["owner"] = "masked"
    assert storage.node_states.get("a").state == {"owner": "ada"}


def test_part_of_another_row_is_copied_when_it_is_written(storage, raw):
    storage.repository(Report).add_many([Report(id=1), Report(id=2, data={"limits": {"cpu": 1}})])
    with storage.begin() as uow:
        audit, document = uow.repository(Report).list()
        audit.data["before"] = document.data["limits"]
        uow.session.flush()
        document.data["limits"]["cpu"] = 2
    assert dict(raw.execute("SELECT id, data FROM reports")) == {1: {"before": {"cpu": 1}}, 2: {"limits": {"cpu": 2}}}


def test_bulk_update_gives_each_object_its_own_value(storage, raw):
    with storage.begin() as uow:
        first, _ = reports = uow.repository(Report).add_many([Report(id=1), Report(id=2)])
        uow.session.execute(sa.update(Report).values(data={"cpu": 1}))
        first.data["cpu"] = 2
    assert dict(raw.execute("SELECT id, data FROM reports")) == {1: {"cpu": 2}, 2: {"cpu": 1}}
    assert reports[1].data == {"cpu": 1}


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda report: pickle.loads(pickle.dumps(report))])  # noqa: S301
def test_update_of_a_copy_writes_only_the_values_that_changed(storage, raw, duplicate):
    report = duplicate(storage.repository(Report).add(Report(data={"by": "nobody"})))
    raw.execute("""UPDATE reports SET data = '{"by": "them"}'""")
    report.readers.append("me")
    storage.repository(Report).update(report)
    assert raw.execute("SELECT data, readers FROM reports").fetchall() == [({"by": "them"}, ["me"])]


@pytest.mark.parametrize("in_block", [False, True])
@pytest.mark.parametrize("reuses", ["argument", "result"])
@pytest.mark.parametrize("write", ["put", "session.merge"])
def test_second_write_keeps_the_columns_that_the_caller_never_set(storage, raw, in_block, reuses, write):
    argument = Report(id=1, body="first")
    with storage.begin() as uow:
        result = (uow if in_block else storage).repository(Report).put(argument)
    raw.execute("UPDATE reports SET title = 'desired'")
    report = argument if reuses == "argument" else result
    report.body = "second"
    with storage.begin() as uow:
        WRITES[write](uow, report)
    assert raw.execute("SELECT title, body FROM reports").fetchall() == [("desired", "second")]


def test_argument_of_put_stands_for_the_object_of_the_session(storage):
    site, node = Site(id=9), Node(name="new", ip_address="10.0.0.2")
    with storage.begin() as uow:
        own = [uow.repository(Site).put(site), uow.nodes.put(node)]
        uow.session.add(Rack(id=9, site=site))
        uow.session.delete(node)
    assert (storage.repository(Rack).get(9).site_id, storage.nodes.find(own[1].id)) == (9, None)


def test_argument_of_put_gets_its_key_and_version_at_once(storage):
    given = Node(name="new", ip_address="10.0.0.2")
    with storage.begin() as uow:
        own = uow.nodes.put(given)
        assert own is not given
        assert (given.id, given.version) == (own.id, own.version)
        assert None not in (given.id, given.version)


@pytest.mark.parametrize("method", ["put", "update"])
@pytest.mark.parametrize("writes_again", [False, True])
def test_later_edit_of_an_argument_needs_another_write(storage, node, method, writes_again):
    port = node.port
    with suppress(*[InvalidInputError] * (not writes_again)), storage.begin() as uow:
        node.port = 1
        getattr(uow.nodes, method)(node)
        node.port = 2
        if writes_again:
            uow.nodes.update(node)
    assert storage.nodes.get(node.id).port == (2 if writes_again else port)


@pytest.mark.parametrize("load", [[], [Site.racks]], ids=["unloaded", "loaded"])
@pytest.mark.parametrize("is_own", [False, True])
def test_update_stores_a_child_that_was_linked_by_its_backref(storage, load, is_own):
    with storage.begin() as uow:
        site = (uow if is_own else storage).repository(Site).get(2, load=load)
        Rack(id=9, site=site)
        uow.repository(Site).update(site)
    assert ids(storage.repository(Site).get(2, load=[Site.racks]).racks) == [3, 9]


def test_close_notices_the_write_of_a_with_clause(storage):
    with storage.unit_of_work() as uow:
        site = uow.repository(Site).get(2)
        uow.session.execute(sa.select(sa.update(Site).where(Site.id == 1).values(name="paid").returning(Site.id).cte()))
        site.name = "received"
        uow.session.close()
        with pytest.raises(MeshStorageError, match="closing the session"):
            uow.commit()


@pytest.mark.parametrize("kind", ["entry", "argument"])
def test_update_refuses_the_change_in_place_of_a_failed_block(storage, kind):
    report = storage.repository(Report).add(Report())
    storage.node_states.put("a", {})
    with suppress(KeyError), storage.begin() as uow:
        entry = uow.node_states.get("a")
        uow.repository(Report).update(report)
        entry.state["undone"] = report.data["undone"] = True
        raise KeyError
    with pytest.raises(InvalidInputError, match="a rollback could not undo"):
        storage.node_states.update(entry) if kind == "entry" else storage.repository(Report).update(report)


def test_commit_ignores_the_change_in_place_of_an_entry_that_a_failed_savepoint_has_read(storage):
    storage.node_states.put("a", {})
    with storage.begin() as uow, undone(uow):
        uow.node_states.get("a").state["undone"] = True
    assert storage.node_states.get("a").state == {}


@pytest.mark.parametrize("edits_after_close", [False, True])
def test_close_does_not_let_the_block_commit_half_of_its_edits(storage, raw, edits_after_close):
    with storage.unit_of_work() as uow:
        first, second = uow.repository(Site).list()
        first.name = "paid"
        uow.session.flush()
        if edits_after_close:
            uow.session.close()
        second.name = "received"
        uow.session.close()
        with pytest.raises(MeshStorageError, match="closing the session"):
            uow.commit()
    assert raw.execute("SELECT DISTINCT name FROM sites").fetchall() == [("",)]


def test_update_after_a_failed_block_does_not_store_its_edits(storage, raw):
    key = storage.repository(Report).add(Report()).id
    with suppress(KeyError), storage.begin() as uow:
        report = uow.repository(Report).get(key)
        report.title = "undone"
        report.readers.append("undone")
        raise KeyError
    report.body = "failed"
    storage.repository(Report).update(report)
    assert raw.execute("SELECT title, readers, body FROM reports").fetchall() == [("", [], "failed")]


def test_failed_run_keeps_the_edits_of_other_threads_and_of_its_last_attempt(storage):
    mine, theirs = storage.repository(Site).list()

    def work(_):
        mine.name = "noted"
        with ThreadPoolExecutor(1) as pool:
            pool.submit(setattr, theirs, "name", "theirs").result()
        raise ConflictError("try again", retryable=True)

    with pytest.raises(ConflictError):
        storage.run(work, attempts=2)
    storage.repository(Site).put_many([mine, theirs])
    assert [site.name for site in storage.repository(Site).list()] == ["noted", "theirs"]


@pytest.mark.parametrize("is_flagged", [False, True])
def test_commit_refuses_a_change_in_place_of_a_node_state(storage, is_flagged):
    storage.node_states.put("a", {"load": 1})
    with refused("NodeState.state"), storage.begin() as uow:
        entry = uow.node_states.get("a")
        entry.state["load"] = 2
        if is_flagged:
            flag_modified(entry, "state")
    assert storage.node_states.get("a").state == {"load": 1}


def test_second_read_of_a_node_state_does_not_overwrite_the_first(storage):
    storage.node_states.put("a", {})
    with storage.begin() as uow:
        first, second = uow.node_states.get("a"), uow.node_states.get("a")
        first.state["first"] = second.state["second"] = 1
        uow.node_states.update(first)
        with pytest.raises(ConflictError):
            uow.node_states.update(second)
    assert storage.node_states.get("a").state == {"first": 1}


MIRROR_MISUSES = {
    "assignment": lambda _, shared: setattr(shared, "port", 1),
    "del": lambda _, shared: delattr(shared, "port"),
    "labels": lambda _, shared: shared.labels.update(rack="7"),
    "relationship": lambda _, shared: Route(source=shared),
    "update": lambda storage, shared: storage.nodes.update(shared),
    "put": lambda storage, shared: storage.nodes.put(shared),
    "delete": lambda storage, shared: storage.nodes.delete(shared),
}


@pytest.mark.parametrize("misuse", MIRROR_MISUSES)
def test_object_of_a_mirror_is_refused_but_its_copy_is_not(storage, node, misuse):
    with storage.mirror("nodes") as mirror:
        with pytest.raises(InvalidInputError, match="pass its id, or use a copy"):
            MIRROR_MISUSES[misuse](storage, mirror[node.id])
        assert (mirror[node.id].port, mirror[node.id].labels) == (node.port, node.labels)
        MIRROR_MISUSES[misuse](storage, copy.deepcopy(mirror[node.id]))


def test_object_that_was_closed_and_edited_in_a_savepoint_can_be_updated(storage, raw):
    storage.repository(Report).add(Report(id=1, data={"count": 0}))
    with storage.begin() as uow:
        uow.state.put("earlier write", b"")
        with uow.savepoint():
            report = uow.repository(Report).get(1)
            uow.session.close()
            report.data["count"] = 1
        uow.repository(Report).update(report)
    assert raw.execute("SELECT data FROM reports").fetchall() == [({"count": 1},)]
