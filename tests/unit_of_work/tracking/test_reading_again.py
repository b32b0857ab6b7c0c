"""A read of objects that the session already has, and their relationships after a commit."""

import weakref
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import selectinload, with_loader_criteria

from mesh_storage import InvalidInputError, Node
from tests.support.helpers import Undo
from tests.unit_of_work.tracking.models import Rack, Site, Unit


def list_ids(entities):
    return [entity.id for entity in entities]


FILTERS = {
    "attribute": [Rack.units.and_(Unit.id == 2)],
    "option": [selectinload(Rack.units.and_(Unit.id == 2))],
    "criteria": [selectinload(Rack.units), with_loader_criteria(Unit, Unit.id == 2)],
}


@pytest.mark.parametrize("load", FILTERS.values(), ids=FILTERS)
def test_filter_does_not_shorten_a_collection_that_is_already_loaded(storage, load):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        with pytest.raises(InvalidInputError, match=r"already loaded Rack\.units with another filter"):
            uow.repository(Rack).get(1, load=load)
        assert list_ids(rack.units) == [1, 2]
        uow.session.expire(rack, ["units"])
        assert list_ids(uow.repository(Rack).get(1, load=load).units) == [2]


@pytest.mark.parametrize("filtered", FILTERS.values(), ids=FILTERS)
@pytest.mark.parametrize("whole", [Rack.units, selectinload(Rack.units)], ids=["attribute", "option"])
def test_read_without_a_filter_completes_a_filtered_collection_only_after_a_commit(storage, filtered, whole):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=filtered)
        with pytest.raises(InvalidInputError, match=r"already loaded Rack\.units with another filter"):
            uow.repository(Rack).get(1, load=[whole])
        assert list_ids(rack.units) == [2]
        uow.commit()
        assert list_ids(uow.repository(Rack).get(1, load=[whole]).units) == [1, 2]


def test_repeated_read_keeps_the_collection_that_the_caller_holds(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        units = rack.units
        units.append(Unit(id=9, rack_id=1))
        assert uow.repository(Rack).get(1, load=[Rack.units]).units is units
    assert list_ids(rack.units) == [1, 2, 9]


@pytest.mark.parametrize("is_locked", [False, True], ids=["commit", "lock"])
def test_related_objects_are_read_again(storage, raw, is_locked):
    with storage.begin() as uow:
        racks = uow.repository(Rack)
        rack = racks.get(1, load=[Rack.units])
        first = rack.units[0]
        if not is_locked:
            uow.commit()
        raw.execute("UPDATE units SET name = 'theirs' WHERE id = 1; INSERT INTO units VALUES (9, '', 1)")
        racks.get(1)
        racks.get(1, load=[Rack.units], for_update=is_locked)
        assert (list_ids(rack.units), first.name) == ([1, 2, 9], "theirs")


ADDITIONS = {
    "add": lambda units: units.add(Unit(id=9, rack_id=3)),
    "put": lambda units: units.put(Unit(id=9, rack_id=3)),
    "update_many": lambda units: units.update_many(Unit.id == 1, values={"rack_id": 3}),
}


@pytest.mark.parametrize("add", ADDITIONS.values(), ids=ADDITIONS)
def test_load_shows_a_row_that_a_foreign_key_has_added(storage, add):
    with storage.unit_of_work() as uow:
        _held = uow.repository(Rack).get(3, load=[Rack.units])
        add(uow.repository(Unit))
        assert len(uow.repository(Rack).get(3, load=[Rack.units]).units) == 2


def test_collection_stays_readable_without_its_deleted_member(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        uow.repository(Unit).delete(rack.units[0])
    assert list_ids(rack.units) == [2]


def test_value_from_before_the_last_commit_can_be_assigned_after_another_read(storage, raw):
    with storage.begin() as uow:
        site = uow.repository(Site).get(1)
        uow.commit()
        raw.execute("UPDATE sites SET name = 'theirs'")
        assert uow.repository(Site).get(1) is site
        site.name = ""
    assert raw.execute("SELECT name FROM sites WHERE id = 1").fetchall() == [("",)]


def test_read_after_a_commit_reloads_the_loaded_relationships(storage, raw):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units, Rack.site])
        uow.commit()
        raw.execute("UPDATE units SET rack_id = 3 WHERE id = 1; UPDATE racks SET site_id = 2 WHERE id = 1")
        uow.repository(Rack).get(1)
        assert (list_ids(rack.units), rack.site.id) == ([2], 2)


def test_cascade_spares_a_grandchild_that_was_moved_after_a_commit(storage, raw):
    with storage.begin() as uow:
        site = uow.repository(Site).get(1, load=[selectinload(Site.racks).selectinload(Rack.units)])
        uow.commit()
        raw.execute("UPDATE units SET rack_id = 3 WHERE id = 1")
        uow.repository(Site).delete(site, cascade=True)
    assert raw.execute("SELECT id FROM units ORDER BY id").fetchall() == [(1,), (4,)]


def test_relationships_stay_loaded_after_a_failed_savepoint(storage, node):
    with storage.begin() as uow:
        tracked = uow.nodes.get(node.id, load=[Node.mesh])
        with suppress(Undo), uow.savepoint():
            tracked.port = 1
            raise Undo
        assert (tracked.port, tracked.mesh.name) == (node.port, "office")


@pytest.mark.parametrize("load", [Rack.units, selectinload(Rack.units)], ids=["attribute", "option"])
def test_load_replaces_a_held_collection_that_another_client_has_changed(storage, raw, load):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[load, Rack.tags])
        units = rack.units
        raw.execute("INSERT INTO units VALUES (8, '', 1)")
        uow.repository(Rack).get(1, load=[load])
        with pytest.raises(InvalidInputError, match=r"Rack\.units"):
            units.append(Unit(id=7))
        rack.units.append(Unit(id=9))
    assert (list_ids(rack.units), list_ids(rack.tags)) == ([1, 2, 8, 9], [1])
    assert storage.repository(Unit).count(Unit.rack_id == 1) == 4


def test_load_reaches_a_known_object_below_a_new_one(storage, raw):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        raw.execute("DELETE FROM units WHERE id = 1")
        uow.repository(Site).get(1, load=[selectinload(Site.racks).selectinload(Rack.units)])
        assert list_ids(rack.units) == [2]


def test_loop_over_a_collection_may_delete_its_members_and_read_it_again(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        for unit in rack.units:
            uow.repository(Unit).delete(unit)
            uow.repository(Rack).get(1, load=[Rack.units])
    assert rack.units == []


def test_collection_stays_readable_if_other_rows_were_moved(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        uow.repository(Unit).update_many(Unit.id == 3, values={"rack_id": Unit.rack_id + 1})
    assert list_ids(rack.units) == [1, 2]


def test_put_many_returns_complete_collections(storage):
    racks = [Rack(id=key, site_id=1, units=[Unit(id=10 + key)]) for key in (1, 9)]
    assert [list_ids(rack.units) for rack in storage.repository(Rack).put_many(racks)] == [[11], [19]]
    assert list_ids(storage.repository(Unit).list()) == [3, 4, 11, 19]


def test_loop_over_a_collection_may_delete_its_links_with_sql(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(3, load=[Rack.tags])
        for tag in rack.tags:
            uow.session.execute(sa.text(f"DELETE FROM rack_tags WHERE tag_id = {tag.id}"))
            uow.repository(Rack).get(3, load=[Rack.tags])
    assert rack.tags == []


def test_commit_keeps_a_member_that_another_client_has_moved_in(storage, raw):
    with storage.begin() as uow:
        unit = uow.repository(Unit).get(1)
        raw.execute("UPDATE units SET rack_id = 3 WHERE id = 1")
        rack = uow.repository(Rack).get(3, load=[Rack.units])
        rack.name = "changed"
    assert (list_ids(rack.units), unit.rack_id) == ([1, 4], 3)


@pytest.mark.parametrize("call", ["delete", "delete_all", "orphan"])
def test_cascade_after_a_commit_spares_a_member_that_another_client_has_moved(storage, raw, call):
    with storage.begin() as uow:
        site = uow.repository(Site).get(1, load=[selectinload(Site.racks).selectinload(Rack.units)])
        uow.commit()
        raw.execute("UPDATE units SET rack_id = 3 WHERE id = 1")
        if call == "orphan":
            uow.repository(Site).get(1).racks.clear()
        else:
            getattr(uow.session, call)(site if call == "delete" else iter([site]))
    assert list_ids(storage.repository(Unit).list()) == [1, 4]


@pytest.mark.parametrize("load", [[], [Site.racks]])
def test_read_after_a_commit_refreshes_grandchildren(storage, raw, load):
    with storage.begin() as uow:
        site = uow.repository(Site).get(1, load=[selectinload(Site.racks).selectinload(Rack.units)])
        uow.commit()
        raw.execute("UPDATE units SET name = 'theirs'")
        assert uow.repository(Site).get(1, load=load) is site
        site.racks[0].units[0].name += ", ours"
    assert storage.repository(Unit).get(1).name == "theirs, ours"


def test_collection_forgets_what_it_has_loaded_in_a_failed_savepoint(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        with suppress(Undo), uow.savepoint():
            uow.repository(Unit).update_many(Unit.id == 3, values={"rack_id": 1})
            uow.repository(Unit).delete_many(Unit.id == 1)
            assert list_ids(uow.repository(Rack).get(1, load=[Rack.units]).units) == [2, 3]
            raise Undo
        assert list_ids(rack.units) == [1, 2]


def test_session_delete_after_a_commit_spares_a_member_that_the_caller_has_moved(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=[Rack.units])
        uow.commit()
        rack.units[0].rack_id = 3
        uow.session.delete(rack)
    assert list_ids(storage.repository(Unit).list()) == [1, 3, 4]


@pytest.mark.parametrize("mover", ["another client", "update_many"])
def test_added_member_that_was_moved_in_the_database_can_be_removed(storage, raw, mover):
    with storage.begin() as uow:
        first, second = uow.repository(Rack).list(load=[Rack.units], limit=2)
        first.units.append(unit := Unit(id=9))
        if mover == "update_many":
            uow.repository(Unit).update_many(Unit.id == 9, values={"rack_id": 2})
        else:
            uow.commit()
            raw.execute("UPDATE units SET rack_id = 2 WHERE id = 9")
        uow.repository(Rack).get(2, load=[Rack.units] if mover == "update_many" else [])
        second.units.remove(unit)
    assert storage.repository(Unit).find(9) is None


@pytest.mark.parametrize("load", FILTERS.values(), ids=FILTERS)
@pytest.mark.parametrize("matches_all", [False, True])
def test_filtered_list_keeps_its_members_after_unfiltered_reads(storage, raw, load, matches_all):
    raw.execute("DELETE FROM units WHERE id = 1 AND %s", [matches_all])
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=load)
        selected = rack.units
        uow.commit()
        uow.repository(Rack).get(1, load=[Rack.units])
        raw.execute("INSERT INTO units VALUES (9, '', 1)")
        assert 9 in list_ids(uow.repository(Rack).get(1, load=[Rack.units]).units)
        assert list_ids(selected) == [2]


@pytest.mark.parametrize("commits", [False, True])
def test_changes_of_a_filtered_list_raise_after_an_unfiltered_read(storage, commits):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=FILTERS["attribute"])
        selected = rack.units
        uow.commit()
        uow.repository(Rack).get(1, load=[Rack.units])
        if commits:
            uow.commit()
        for change in (selected.clear, lambda: selected.append(Unit(id=9))):
            with pytest.raises(InvalidInputError, match="replaced this collection"):
                change()
    assert list_ids(rack.units) == list_ids(storage.repository(Rack).get(1, load=[Rack.units]).units) == [1, 2]


def test_commit_frees_a_filtered_list_that_the_caller_has_dropped(storage):
    with storage.begin() as uow:
        rack = uow.repository(Rack).get(1, load=FILTERS["attribute"])
        selected = weakref.ref(rack.units)
        uow.commit()
        uow.repository(Rack).get(1, load=[Rack.units])
        uow.commit()
        assert selected() is None
