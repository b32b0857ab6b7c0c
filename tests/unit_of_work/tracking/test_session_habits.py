"""A habit from a plain Session works with the repositories too, or raises."""

import subprocess
import sys
from datetime import datetime

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.associationproxy import association_proxy
from sqlalchemy.ext.hybrid import hybrid_property
from sqlalchemy.orm import aliased, contains_eager, load_only, registry, relationship, selectinload

from mesh_storage import ConflictError, InvalidInputError, Mesh, MeshStorage, Node, SerializationError
from tests.support.helpers import undone
from tests.unit_of_work.tracking.models import Rack, Site, Tag, Unit

WHOLE_SITE = [selectinload(Site.racks).options(selectinload(Rack.units), selectinload(Rack.tags))]


def list_ids(entities):
    return [entity.id for entity in entities]


def test_filtered_relationship_loads_and_clears_only_the_selected_children(storage):
    racks = storage.repository(Rack)
    for unit_id in (1, 2):  # The second call must not reuse the first one's value.
        assert list_ids(racks.get(1, load=[Rack.units.and_(Unit.id == unit_id)]).units) == [unit_id]
    rack = racks.page(load=Rack.units.and_(Unit.id == 2)).items[0]
    rack.units.clear()
    racks.update(rack)
    assert list_ids(storage.repository(Unit).list()) == [1, 3, 4]


@pytest.mark.parametrize("method", ["add", "put"])
def test_object_that_is_stored_under_a_new_key_stands_for_the_new_row(storage, node, method):
    sites = storage.repository(Site)
    site = sites.get(1, load=[Site.racks])
    site.id = 7
    getattr(sites, method)(site)
    assert "racks" in sa.inspect(site).unloaded
    sites.delete(site, cascade=True)
    node.id = node.id[:-4] + "ZZZZ"
    node.name = "copy"
    getattr(storage.nodes, method)(node)
    storage.nodes.delete(node)
    assert list_ids(sites.list()) == [1, 2]
    assert [stored.name for stored in storage.nodes.list()] == ["gw-1"]


@pytest.mark.parametrize("method", ["update", "put"])
def test_nested_relationship_changes_are_written_and_written_again_by_a_retry(storage, raw, method):
    site = storage.repository(Site).get(1, load=WHOLE_SITE)
    site.racks[0].units.append(Unit(id=9))
    site.racks[0].tags.clear()
    site.racks[1].tags.append(storage.repository(Tag).get(1))
    site.racks[1].units.pop()
    attempts = []

    def work(uow):
        attempts.append(getattr(uow.repository(Site), method)(site))
        if len(attempts) == 1:
            raise SerializationError

    storage.run(work)
    assert list_ids(storage.repository(Unit).list()) == [1, 2, 4, 9]
    assert sorted(raw.execute("SELECT * FROM rack_tags")) == [(2, 1), (3, 1), (3, 2)]


@pytest.mark.parametrize("method", ["update", "put"])
def test_written_object_has_only_true_relationships(storage, node, method):
    write_site = getattr(storage.repository(Site), method)
    assert list_ids(write_site(Site(id=1, racks=[Rack(id=7)])).racks) == [7]
    assert write_site(Site(id=2, racks=[])).racks == []
    assert list_ids(storage.repository(Rack).list()) == [7]
    assert list_ids(storage.repository(Site).put(Site(id=3, racks=[Rack(id=8)])).racks) == [8]
    read = storage.nodes.get(node.id, load=[Node.mesh])
    read.port = 1
    write_node = getattr(storage.repository(Node), method)
    assert write_node(read).mesh.name == "office"
    read.mesh_id = storage.meshes.add(Mesh(name="plant")).id
    assert "mesh" in sa.inspect(write_node(read)).unloaded


def test_put_replaces_a_collection_again_after_a_rollback(storage):
    site = Site(id=1, racks=[Rack(id=7)])
    with storage.begin() as uow:
        with undone(uow):
            uow.repository(Site).put(site)
        uow.repository(Site).put(site)
    assert list_ids(storage.repository(Rack).list(Rack.site_id == 1)) == [7]


def test_repository_follows_a_class_that_is_mapped_again(storage):
    class Row:
        pass

    mappings = registry()
    for table, count in ((Site.__table__, 2), (Unit.__table__, 4)):
        mappings.map_imperatively(Row, table)
        rows = storage.repository(Row)
        row = rows.get(1)
        row.name = table.name
        rows.update(row)
        assert rows.count() == count
        mappings.dispose()
    assert (storage.repository(Site).get(1).name, storage.repository(Unit).get(1).name) == ("sites", "units")
    with pytest.raises(InvalidInputError, match="not mapped"):
        storage.repository(Row)


AFTER_CLEAR_MAPPERS = """
import sys
from sqlalchemy import Column, Integer, Table
from sqlalchemy.orm import clear_mappers, registry
from mesh_storage import ConfigurationError, MeshStorage

class Row: pass

with MeshStorage.open(sys.argv[1]) as storage:
    for _ in range(2):
        mappings = registry()
        mappings.map_imperatively(Row, Table("sites", mappings.metadata, Column("id", Integer, primary_key=True)))
        print(storage.run(lambda uow: uow.repository(Row).get(1).id))
        clear_mappers()
    try:
        storage.nodes.list()
    except ConfigurationError as error:
        print(error)
"""


@pytest.mark.heavy
@pytest.mark.usefixtures("storage")
def test_clear_mappers_leaves_application_models_usable_and_is_named_as_the_cause(url):
    output = subprocess.check_output([sys.executable, "-c", AFTER_CLEAR_MAPPERS, url], text=True)
    assert output.startswith("1\n1\n")
    assert "clear_mappers()" in output


@pytest.mark.parametrize("selector", ["", " ", "\t\n", {}])
def test_bulk_writes_reject_a_selector_that_matches_everything(storage, node, selector):
    with pytest.raises(InvalidInputError, match="selector"):
        storage.nodes.delete_many(mesh_id=node.mesh_id, selector=selector)
    with pytest.raises(InvalidInputError, match="selector"):
        storage.nodes.update_many(mesh_id=node.mesh_id, selector=selector, values={"port": 1})


class Shelf:
    unit_names = association_proxy("units", "name")

    @hybrid_property
    def caption(self):
        return f"shelf {self.id}"

    @hybrid_property
    def size(self):
        return len(self.name)


registry().map_imperatively(Shelf, Rack.__table__, properties={"units": relationship(Unit, viewonly=True)})

REJECTED = {
    "contains_eager": lambda storage: storage.nodes.list(load=[contains_eager(Node.mesh)]),
    "nested contains_eager": lambda storage: storage.meshes.list(
        load=selectinload(Mesh.nodes).contains_eager(Node.state)
    ),
    "proxy in load": lambda storage: storage.repository(Shelf).list(load=[Shelf.unit_names]),
    "proxy in order": lambda storage: storage.repository(Shelf).list(order_by=Shelf.unit_names),
    "unbound parameter": lambda storage: storage.nodes.count(Node.port == sa.bindparam("port")),
    "unbound text": lambda storage: storage.nodes.delete_many(sa.text("port = :port")),
    "unbound in load": lambda storage: storage.repository(Rack).list(
        load=Rack.units.and_(Unit.id == sa.bindparam("n"))
    ),
    "unsaved object": lambda storage: storage.nodes.list(Node.mesh == Mesh(name="new")),
    "sort term as criterion": lambda storage: storage.nodes.list(sa.desc("name")),
    "unknown name": lambda storage: storage.nodes.list(order_by=sa.desc("height")),
    "hybrid without SQL": lambda storage: storage.repository(Shelf).page(order_by="caption"),
    "hybrid that raises": lambda storage: storage.repository(Shelf).list(order_by=sa.desc("size")),
}


@pytest.mark.parametrize("call", REJECTED)
def test_unusable_argument_raises_invalid_input(storage, call):
    with pytest.raises(InvalidInputError):
        REJECTED[call](storage)


def test_update_rejects_a_changed_id(storage, node):
    node.id = storage.nodes.add(Node(name="other", ip_address="10.0.0.2")).id
    with pytest.raises(InvalidInputError, match=r"Node\.id was changed"):
        storage.nodes.update(node)


def test_methods_accept_the_forms_of_their_neighbors(storage, node):
    for number in (3, 2):
        storage.nodes.add(Node(name=f"gw-{number}", ip_address="10.0.0.2", version=f"{number}.0.0"))
    assert storage.nodes.get(node.id, load=Node.mesh).mesh.name == "office"
    for order in (sa.desc("version"), [sa.desc("name").nulls_last()], sa.desc("node_name")):
        assert [stored.name for stored in storage.nodes.stream(order_by=order, batch_size=1)] == [
            "gw-3",
            "gw-2",
            "gw-1",
        ]
    assert storage.meshes.put(Mesh(name="office"), by="name").id == node.mesh_id


@pytest.mark.parametrize("action", ["change", "nothing", "delete"])
def test_flush_compares_the_version_of_a_form(storage, node, action):
    def submit(version):
        with storage.begin() as uow:
            edited = uow.session.get(Node, node.id)
            edited.row_version = version
            if action == "change":
                edited.port = 2
            elif action == "delete":
                uow.session.delete(edited)
        return edited

    storage.nodes.update_many(Node.id == node.id, values={"port": 1})
    with pytest.raises(ConflictError):
        submit(node.row_version)
    edited = submit(storage.nodes.get(node.id).row_version)
    stored = storage.nodes.find(node.id)
    assert stored is None if action == "delete" else stored.row_version == edited.row_version


@pytest.mark.usefixtures("node")
def test_selected_labels_are_named_labels(url):
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        for entity in (Node, aliased(Node)):
            assert uow.session.execute(sa.select(entity.labels)).one()._asdict() == {"labels": {"site": "ams"}}
        assert uow.session.execute(sa.select(Node.mesh_labels)).one().mesh_labels == {"site": "ams"}
        loaded = uow.session.scalar(sa.select(Node).options(load_only(Node.labels)))
        assert "mesh_labels" in vars(loaded)


@pytest.fixture(scope="module")
def sensor_class(url):
    import sqlmodel

    class Model(sqlmodel.SQLModel, registry=registry()):
        pass

    class Sensor(Model, table=True):
        id: int = sqlmodel.Field(primary_key=True)
        room: str | None = None
        added: datetime | None = sqlmodel.Field(default=None, sa_column_kwargs={"server_default": sa.func.now()})

    with MeshStorage.open(url) as storage, storage.begin() as uow:
        Sensor.__table__.create(uow.session.connection())
    return Sensor


def test_none_from_sqlmodel_constructor_keeps_a_generated_value(storage, sensor_class):
    sensors = storage.repository(sensor_class)
    sensors.delete_many(sa.true())
    added = sensors.put(sensor_class(id=1, room="hall")).added
    assert added is not None
    assert sensors.put(sensor_class(id=1)).model_dump() == {"id": 1, "room": None, "added": added}
    assert sensors.update(sensor_class(id=1)).added == added
    assert sensors.put(sensor_class(id=1, added=None)).added is None
