"""A deep copy of a stored object is written correctly, or refused."""

from copy import deepcopy

import pytest
from sqlalchemy.orm import selectinload

from mesh_storage import InvalidInputError
from tests.unit_of_work.tracking.models import Rack, Site, Unit


def write_directly(storage, method, entity):
    getattr(storage.repository(type(entity)), method)(entity)


def write_in_block(storage, method, entity):
    with storage.begin() as uow:
        getattr(uow.repository(type(entity)), method)(entity)


pytestmark = [
    pytest.mark.parametrize("write", [write_directly, write_in_block]),
    pytest.mark.parametrize("method", ["update", "put"]),
]


def test_copy_with_a_many_to_many_collection_is_refused(storage, write, method):
    rack = deepcopy(storage.repository(Rack).get(3, load=[Rack.tags]))
    with pytest.raises(InvalidInputError, match="read the object again") as raised:
        write(storage, method, rack)
    assert raised.value.field == "Rack.tags"


@pytest.mark.parametrize("name", ["units", "tags"])
def test_copy_that_has_lost_a_member_is_refused(storage, write, method, name):
    rack = deepcopy(storage.repository(Rack).get(1, load=[getattr(Rack, name)]))
    getattr(rack, name).pop()
    with pytest.raises(InvalidInputError) as raised:
        write(storage, method, rack)
    assert raised.value.field == f"Rack.{name}"


def test_copy_stores_its_columns_and_new_children(storage, raw, write, method):
    rack = deepcopy(storage.repository(Rack).get(1, load=[Rack.units]))
    rack.name = "edge"
    rack.units.append(Unit(id=9))
    write(storage, method, rack)
    assert raw.execute("SELECT name FROM racks WHERE id = 1").fetchall() == [("edge",)]
    assert raw.execute("SELECT id FROM units WHERE rack_id = 1 ORDER BY id").fetchall() == [(1,), (2,), (9,)]


def test_copy_of_a_parent_is_refused_for_the_collection_of_a_child(storage, write, method):
    site = deepcopy(storage.repository(Site).get(2, load=[selectinload(Site.racks).selectinload(Rack.tags)]))
    with pytest.raises(InvalidInputError) as raised:
        write(storage, method, site)
    assert raised.value.field == "Rack.tags"
