"""A deep copy of a stored object is written correctly, or refused."""

from copy import deepcopy

import pytest
from sqlalchemy.orm import selectinload

from mesh_storage import InvalidInputError
from tests.unit_of_work.tracking.models import Rack, Site, Tag, Unit


def write_directly(storage, method, entity):
    getattr(storage.repository(type(entity)), method)(entity)


def write_in_block(storage, method, entity):
    with storage.begin() as uow:
        getattr(uow.repository(type(entity)), method)(entity)


def add_to_session(storage, _method, entity):
    with storage.begin() as uow:
        uow.session.add(entity)


each_write = pytest.mark.parametrize("write", [write_directly, write_in_block, add_to_session])
each_repository_write = pytest.mark.parametrize("write", [write_directly, write_in_block])
each_method = pytest.mark.parametrize("method", ["update", "put"])


@each_write
def test_update_refuses_copy_with_a_many_to_many_collection(storage, write):
    rack = deepcopy(storage.repository(Rack).get(3, load=[Rack.tags]))
    with pytest.raises(InvalidInputError, match="read the object again") as raised:
        write(storage, "update", rack)
    assert raised.value.field == "Rack.tags"


@each_repository_write
def test_put_stores_copy_with_a_many_to_many_collection(storage, raw, write):
    rack = deepcopy(storage.repository(Rack).get(1, load=[Rack.tags]))
    rack.tags.append(storage.repository(Tag).get(2))
    write(storage, "put", rack)
    assert raw.execute("SELECT tag_id FROM rack_tags WHERE rack_id = 1 ORDER BY 1").fetchall() == [(1,), (2,)]


@each_write
@each_method
def test_copy_may_reorder_its_children(storage, raw, write, method):
    rack = deepcopy(storage.repository(Rack).get(1, load=[Rack.units]))
    rack.units.append(rack.units.pop(0))
    write(storage, method, rack)
    assert raw.execute("SELECT id FROM units WHERE rack_id = 1 ORDER BY id").fetchall() == [(1,), (2,)]


@each_repository_write
@each_method
def test_children_that_leave_an_unloaded_collection_are_not_taken_for_those_of_a_copy(storage, raw, write, method):
    racks = storage.repository(Rack).list(Rack.site_id == 1, load=[Rack.site])
    other = storage.repository(Site).get(2)
    for rack in racks:
        rack.site = other
    for rack in racks:
        write(storage, method, rack)
    assert raw.execute("SELECT DISTINCT site_id FROM racks").fetchall() == [(2,)]


@each_write
@each_method
@pytest.mark.parametrize("name", ["units", "tags"])
def test_copy_that_has_lost_a_member_is_refused(storage, write, method, name):
    rack = deepcopy(storage.repository(Rack).get(1, load=[getattr(Rack, name)]))
    getattr(rack, name).pop()
    with pytest.raises(InvalidInputError) as raised:
        write(storage, method, rack)
    assert raised.value.field == f"Rack.{name}"


@each_write
@each_method
def test_copy_stores_its_columns_and_new_children(storage, raw, write, method):
    rack = deepcopy(storage.repository(Rack).get(1, load=[Rack.units]))
    rack.name = "edge"
    rack.units.append(Unit(id=9))
    write(storage, method, rack)
    assert raw.execute("SELECT name FROM racks WHERE id = 1").fetchall() == [("edge",)]
    assert raw.execute("SELECT id FROM units WHERE rack_id = 1 ORDER BY id").fetchall() == [(1,), (2,), (9,)]


@each_write
def test_copy_of_a_parent_is_refused_for_the_collection_of_a_child(storage, write):
    site = deepcopy(storage.repository(Site).get(2, load=[selectinload(Site.racks).selectinload(Rack.tags)]))
    with pytest.raises(InvalidInputError) as raised:
        write(storage, "update", site)
    assert raised.value.field == "Rack.tags"
