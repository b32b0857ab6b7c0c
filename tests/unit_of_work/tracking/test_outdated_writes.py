"""A write never trusts what was read before a commit, and only a read renews a version."""

from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import contains_eager, lazyload, selectinload, with_loader_criteria

from mesh_storage import ConflictError, Node
from tests.support.helpers import executed, ids, refused, run_on, undone
from tests.unit_of_work.tracking.models import Form, Rack, Report, Site, Unit

FILTERED_QUERIES = {
    "and_": sa.select(Rack).options(selectinload(Rack.units.and_(Unit.id != 1))),
    "criteria": sa.select(Rack).options(selectinload(Rack.units), with_loader_criteria(Unit, Unit.id != 1)),
    "contains_eager": sa.select(Rack).join(Rack.units).where(Unit.id != 1).options(contains_eager(Rack.units)),
}


def read_units(raw):
    return dict(raw.execute("SELECT id, rack_id FROM units"))


@pytest.mark.parametrize("way", ["commit", "flush", "update", "put"])
def test_edit_of_a_column_that_changed_after_the_commit_conflicts(storage, raw, way):
    with storage.unit_of_work() as uow:
        site = uow.repository(Site).get(1)
        uow.commit()
        raw.execute("UPDATE sites SET name = 'theirs'")
        site.name += "mine"
        writes = {"commit": uow.commit, "flush": uow.session.flush}
        with pytest.raises(ConflictError, match=r"Site\.name has changed"):
            writes[way]() if way in writes else getattr(uow.repository(Site), way)(site)
    assert storage.repository(Site).get(1).name == "theirs"


def test_edit_of_another_column_keeps_both_changes(storage, raw):
    with storage.begin() as uow:
        report = uow.repository(Report).add(Report())
        uow.commit()
        raw.execute("UPDATE reports SET title = 'theirs'")
        report.data["mine"] = 1
    assert raw.execute("SELECT title, data FROM reports").fetchall() == [("theirs", {"mine": 1})]


ASSIGNMENTS = {"shown": lambda name: name, "converted": str.lower, "literal": lambda _: "former"}


@pytest.mark.parametrize("assignment", ASSIGNMENTS)
def test_equal_assignment_after_a_commit_conflicts_with_another_writer(storage, raw, assignment):
    raw.execute("UPDATE sites SET name = 'former'")
    with pytest.raises(ConflictError, match=r"Site\.name"), storage.begin() as uow:
        site = uow.repository(Site).get(1)
        uow.commit()
        raw.execute("UPDATE sites SET name = 'theirs'")
        site.name = ASSIGNMENTS[assignment](site.name)
    assert storage.repository(Site).get(1).name == "theirs"


def test_value_that_the_server_has_normalized_is_no_conflict(storage):
    with storage.begin() as uow:
        report = uow.repository(Report).add(Report(data={"zero": -0.0}))
        uow.commit()
        report.data["zero"] = 1
    assert storage.repository(Report).get(report.id).data == {"zero": 1}


@pytest.mark.parametrize("write", ["update", "put", "merge"])
@pytest.mark.parametrize("leave", ["close", "expunge_all"])
def test_object_that_has_left_the_session_after_a_commit_is_compared(storage, raw, leave, write):
    with storage.unit_of_work() as uow:
        site = uow.repository(Site).get(1)
        uow.commit()
        raw.execute("UPDATE sites SET name = 'theirs'")
        getattr(uow.session, leave)()
        site.name += "mine"
        with pytest.raises(ConflictError):
            getattr(uow.session if write == "merge" else uow.repository(Site), write)(site)


def test_rollback_right_after_a_commit_discards_a_change_in_place(storage):
    with storage.begin() as uow:
        report = uow.repository(Report).add(Report())
        uow.commit()
        report.readers.append("undone")
        uow.rollback()
    assert storage.repository(Report).get(report.id).readers == []


@pytest.mark.parametrize("target", [1, 2])
def test_append_of_a_child_that_moved_after_the_commit_conflicts(storage, raw, target):
    with storage.unit_of_work() as uow:
        unit = uow.repository(Unit).get(1)
        uow.commit()
        raw.execute("UPDATE units SET rack_id = 3 WHERE id = 1")
        rack = uow.repository(Rack).get(target, load=[Rack.units])
        rack.units.append(unit)
        with pytest.raises(ConflictError, match=r"Unit\.rack_id"):
            uow.commit()


LAZY_FILTERS = {
    "and_": lambda key: lazyload(Rack.units.and_(Unit.id == key)),
    "criteria": lambda key: with_loader_criteria(Unit, Unit.id == key),
}


@pytest.mark.parametrize("kind", LAZY_FILTERS)
@pytest.mark.parametrize("is_loaded", [False, True])
def test_lazy_filter_of_a_query_after_a_commit_replaces_only_the_related_one(storage, kind, is_loaded):
    def work(session):
        query = sa.select(Rack).where(Rack.id == 1)
        rack = session.scalars(query.options(LAZY_FILTERS[kind](1))).one()
        assert not is_loaded or ids(rack.units) == [1]
        for option in (LAZY_FILTERS[kind](2), with_loader_criteria(Site, Site.id == 1)):
            session.commit()
            assert ids(session.scalars(query.options(option)).one().units) == [2]
        return rack

    with storage.begin() as uow:
        assert ids(run_on(uow.session, work).units) == [2]


def test_change_in_place_of_a_value_that_changed_after_the_commit_conflicts(storage, raw):
    with storage.unit_of_work() as uow:
        report = uow.repository(Report).add(Report())
        uow.commit()
        raw.execute("UPDATE reports SET readers = '{theirs}'")
        report.readers.append("mine")
        with pytest.raises(ConflictError, match=r"Report\.readers"):
            uow.commit()
    assert storage.repository(Report).get(report.id).readers == ["theirs"]


def test_removal_leaves_a_child_alone_that_moved_after_the_commit(storage, raw):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        uow.commit()
        raw.execute("UPDATE units SET rack_id = 3 WHERE id = 1")
        rack.units.clear()
    assert read_units(raw) == {1: 3, 3: 2, 4: 3}


@pytest.mark.parametrize("commits", [False, True])
def test_flush_checks_all_rows_with_one_statement_and_only_after_a_commit(storage, commits):
    with storage.begin() as uow:
        units = uow.repository(Unit).list()
        if commits:
            uow.commit()
        for unit in units:
            unit.name += "x"
        with executed() as statements:
            uow.session.flush()
    assert sum(statement.startswith("SELECT") for statement in statements) == commits


@pytest.mark.parametrize("query", FILTERED_QUERIES)
@pytest.mark.parametrize("reader", ["same query", "repository", "failed savepoint"])
def test_reload_keeps_the_filter_of_its_query(storage, raw, query, reader):
    statement = FILTERED_QUERIES[query].where(Rack.id == 1)
    with storage.begin() as uow:
        rack = uow.session.scalars(statement).unique().one()
        if reader == "failed savepoint":
            with undone(uow):
                rack.name = "undone"
                uow.session.flush()
        uow.commit()
        if reader == "same query":
            uow.session.scalars(statement).unique().one()
        else:
            uow.repository(Rack).get(1)
        assert ids(rack.units) == [2]
        rack.units.clear()
    assert read_units(raw) == {1: 1, 3: 2, 4: 3}


@pytest.mark.parametrize("query", FILTERED_QUERIES)
@pytest.mark.parametrize("method", ["refresh", "expire", "expire_all"])
def test_refresh_and_expiry_keep_the_filter(storage, query, method):
    def work(session):
        rack = session.scalars(FILTERED_QUERIES[query].where(Rack.id == 1)).unique().one()
        getattr(session, method)(*[rack] * (method != "expire_all"))
        return ids(rack.units)

    with storage.begin() as uow:
        assert run_on(uow.session, work) == [2]


@pytest.mark.parametrize("query", FILTERED_QUERIES)
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("edit", ["clear", "delete"])
def test_lazy_load_after_a_rollback_keeps_the_filter_but_a_deletion_does_not(storage, raw, query, is_nested, edit):
    def work(session):
        rack = session.scalars(FILTERED_QUERIES[query].where(Rack.id == 1)).unique().one()
        transaction = session.begin_nested() if is_nested else session
        rack.name = "undone"
        session.flush()
        transaction.rollback()
        if edit == "delete":
            session.delete(rack)
        else:
            rack.units.clear()

    with storage.begin() as uow:
        run_on(uow.session, work)
    assert read_units(raw) == {3: 2, 4: 3} | ({1: 1} if edit == "clear" else {})


def test_deletion_after_a_commit_reaches_the_children_that_a_filter_left_out(storage, raw):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units.and_(Unit.id == 2)])
        uow.commit()
        uow.session.delete(rack)
    assert read_units(raw) == {3: 2, 4: 3}


NODE_WRITES = {
    "label": lambda nodes, node: nodes.label(node.id, {"rack": "7"}),
    "put": lambda nodes, node: nodes.put(Node(name=node.name, mesh_id=node.mesh_id, ip_address="10.0.0.9")),
    "update_many": lambda nodes, node: nodes.update_many(Node.id == node.id, values={"ip_address": "10.0.0.9"}),
}


@pytest.mark.parametrize("write", NODE_WRITES)
@pytest.mark.parametrize("has_other_writer", [False, True])
def test_write_of_a_repository_does_not_hide_a_conflict(storage, node, write, has_other_writer):
    with suppress(*[ConflictError] * has_other_writer), storage.begin() as uow:
        held = uow.nodes.get(node.id)
        if has_other_writer:
            storage.nodes.update(Node(id=node.id, port=2))
        NODE_WRITES[write](uow.nodes, node)
        held.port = 1
    assert storage.nodes.get(node.id).port == (2 if has_other_writer else 1)


def test_second_put_does_not_renew_the_version_of_its_argument(storage):
    forms = storage.repository(Form)
    form = forms.put(Form(id=900))
    forms.update(Form(id=900, text=form.text + "theirs"))
    with pytest.raises(ConflictError):
        forms.put(form)


def test_assigned_version_that_is_newer_than_the_read_is_accepted(storage):
    forms = storage.repository(Form)
    older = forms.add(Form())
    for text in ("second", "third"):
        current = forms.update(Form(id=older.id, text=text))
    older.text, older.version = "mine", current.version
    forms.update(older)
    assert forms.get(older.id).text == "mine"


def test_assigned_version_of_another_type_is_invalid_input(storage):
    form = storage.repository(Form).add(Form())
    form.text, form.version = "mine", "1"
    with refused("Form.version"):
        storage.repository(Form).update(form)


def test_failed_begin_nested_expires_the_values_of_a_bulk_update(storage):
    with storage.begin() as uow:
        site = uow.repository(Site).get(1)
        nested = run_on(uow.session, lambda session: session.begin_nested())
        uow.repository(Site).update_many(Site.id == 1, values={"name": "undone"})
        assert site.name == "undone"
        run_on(uow.session, lambda _: nested.rollback())
        run_on(uow.session, lambda _: setattr(site, "name", site.name + "kept"))
    assert storage.repository(Site).get(1).name == "kept"
