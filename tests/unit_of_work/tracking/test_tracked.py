"""In a unit of work, the model repositories return the objects of `uow.session`."""

import asyncio
import gc
import threading
import weakref
from contextlib import suppress
from decimal import Decimal

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import selectinload, sessionmaker

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    InvalidInputError,
    Mesh,
    MeshStorage,
    Message,
    MissingReferenceError,
    Node,
    NotFoundError,
    Route,
    SerializationError,
    topology,
)
from mesh_storage.aio import AsyncMeshStorage
from tests.support.helpers import Undo, undone
from tests.unit_of_work.tracking.models import Rack, Report, Site, Unit


def new_node(name, **values):
    return Node(name=name, ip_address="10.0.0.2", **values)


def list_ids(entities):
    return [entity.id for entity in entities]


def test_commit_writes_changes_and_objects_stay_readable(storage, node):
    with storage.begin() as uow:
        tracked = uow.nodes.get(node.id, load=[Node.mesh])
        tracked.port = 1
        tracked.labels["rack"] = "7"
        tracked.mesh.description = "changed"
    stored = storage.nodes.get(node.id, load=[Node.mesh])
    assert (stored.port, stored.labels, stored.mesh.description) == (1, {"site": "ams", "rack": "7"}, "changed")
    assert (tracked.row_version, tracked.updated) == (stored.row_version, stored.updated)
    assert tracked.mesh.version == stored.mesh.version


READS = {
    "get": lambda nodes, node: nodes.get(node.id),
    "locked": lambda nodes, node: nodes.get(node.id, for_update=True),
    "criteria": lambda nodes, _: nodes.find(Node.port == 1),
    "get_many": lambda nodes, node: nodes.get_many([node.id])[node.id],
    "get_by_name": lambda nodes, _: nodes.get_by_name("gw-1"),
    "first": lambda nodes, _: nodes.first(Node.port == 1, selector="site=ams"),
    "list": lambda nodes, _: nodes.list(Node.port == 1, order_by="last_seen")[0],
    "page": lambda nodes, _: nodes.page(Node.port == 1).items[0],
    "stream": lambda nodes, _: next(iter(nodes.stream(Node.port == 1))),
    "with_state": lambda nodes, _: next(iter(nodes.with_state(Node.port == 1)))[0],
    "label": lambda nodes, node: nodes.label(node.id, {"a": "b"}),
    "put": lambda nodes, node: nodes.put(new_node("gw-1", mesh_id=node.mesh_id)),
}


@pytest.mark.parametrize("read", READS)
def test_row_has_one_object_and_queries_see_pending_changes(storage, node, read):
    with storage.unit_of_work() as uow:
        tracked = uow.session.get(Node, node.id)
        tracked.port = 1
        assert READS[read](uow.nodes, node) is tracked
        assert uow.nodes.count(Node.port == 1) == 1
        uow.rollback()


def test_load_applies_to_an_object_that_the_session_already_has(storage, node):
    with storage.begin() as uow:
        tracked = uow.nodes.get(node.id)
        uow.nodes.get(node.id, load=Node.mesh)
        site = uow.repository(Site).get(1)
        uow.repository(Site).get(1, load=[Site.racks.and_(Rack.id == 2)]).racks.clear()
    assert tracked.mesh.name == "office"
    assert list_ids(storage.repository(Rack).list(Rack.site_id == site.id)) == [1]


def test_relationships_load_as_configured(url, storage, node):
    with MeshStorage.open(url) as tracking, tracking.begin() as uow:
        site = uow.repository(Site).get(1)
        site.racks[0].units.append(Unit(id=9))
        with pytest.raises(sa.exc.InvalidRequestError, match="raise_on_sql"):
            _ = uow.nodes.get(node.id).routes_out
    assert storage.repository(Unit).get(9).rack_id == 1


def test_add_stores_related_library_objects_and_keeps_tracking_them(storage, node):
    with storage.begin() as uow:
        spoke = new_node("spoke", mesh=Mesh(name="plant"))
        route = uow.routes.add(Route(source=uow.nodes.get(node.id), target=spoke, latency_ms=0.5))
        assert (route.target_node_id, route.cost) == (spoke.id, 100)
        spoke.port = 2
    assert storage.nodes.get_by_name("spoke", spoke.mesh_id).port == 2
    assert storage.routes.get(route.id).latency_ms == Decimal("0.5")


@pytest.mark.parametrize("method", ["put", "update"])
def test_write_of_a_detached_object_returns_the_object_of_the_session(storage, node, method):
    with storage.begin() as uow:
        node.port = 2
        own = getattr(uow.nodes, method)(node)
        assert own is not node
        assert getattr(uow.nodes, method)(node) is own
        own.labels["rack"] = "7"
    stored = storage.nodes.get(node.id)
    assert (stored.port, stored.labels) == (2, {"site": "ams", "rack": "7"})


def test_bulk_writes_keep_the_objects_current(storage, node):
    with storage.begin() as uow:
        tracked = uow.nodes.get(node.id)
        tracked.description = "pending"
        uow.nodes.update_many(Node.description == "pending", values={"port": 5})
        assert tracked.port == 5
        tracked.port = 6
        mesh = uow.meshes.get(node.mesh_id)
        mesh.allow_join = True
        uow.meshes.set_join_key(mesh.id, "secret")
        assert [uow.meshes.admits(mesh.id, key) for key in ("secret", "wrong")] == [True, False]
    assert storage.nodes.get(node.id).port == 6
    assert mesh.version == storage.meshes.get(mesh.id).version


DELETES = {
    "key": lambda nodes, node: nodes.delete(node.id),
    "object": lambda nodes, node: nodes.delete(node),
    "delete_many": lambda nodes, _: nodes.delete_many(selector="site=ams"),
    "decommission": lambda nodes, node: nodes.decommission(node.id),
}


@pytest.mark.parametrize("delete", DELETES)
def test_object_is_tracked_again_after_its_deletion_is_rolled_back(storage, node, delete):
    with storage.begin() as uow:
        tracked = uow.nodes.get(node.id)
        DELETES[delete](uow.nodes, tracked)
        assert uow.nodes.find(node.id) is None
        with pytest.raises(NotFoundError):
            uow.nodes.delete(node.id)
        uow.rollback()
        tracked.port = 3
    assert storage.nodes.get(node.id).port == 3


def test_delete_follows_relationships_by_default(storage):
    with storage.begin() as uow:
        sites = uow.repository(Site)
        with pytest.raises(MissingReferenceError, match="omit cascade=False"), uow.savepoint():
            sites.delete(1, cascade=False)
        sites.delete(1)
        site = sites.get(2, load=[Site.racks])
        rack = site.racks.pop()
        uow.repository(Rack).delete(rack)  # It is an orphan too.
    assert storage.repository(Unit).count() == 0


def test_rollback_discards_changes_and_leaves_objects_readable(storage, node):
    with storage.unit_of_work() as uow:
        tracked = uow.nodes.get(node.id)
        tracked.port = 1
        uow.nodes.count()
        tracked.name = "renamed"
        uow.rollback()
        uow.commit()
    with storage.unit_of_work() as uow:
        site = uow.repository(Site).get(1, load=[Site.racks])
        site.racks.pop()
        site.name = "renamed"
        uow.rollback()
    assert (tracked.name, tracked.port) == ("gw-1", 8443)
    assert storage.nodes.get(node.id).row_version == tracked.row_version == node.row_version
    assert (site.name, list_ids(site.racks)) == ("", [1, 2])


def test_objects_stay_readable_after_a_failed_commit(storage, node):
    storage.nodes.add(new_node("taken", mesh_id=node.mesh_id))
    with pytest.raises(AlreadyExistsError), storage.begin() as uow:
        site = uow.repository(Site).get(1)
        tracked = uow.nodes.get(node.id)
        tracked.port = 1
        uow.nodes.count()
        tracked.name = "taken"
    assert (tracked.name, tracked.port, tracked.row_version, site.id) == ("gw-1", 8443, node.row_version, 1)


def test_savepoint_rollback_discards_only_its_own_changes(storage, node):
    storage.nodes.add(new_node("taken", mesh_id=node.mesh_id))
    with storage.begin() as uow:
        tracked = uow.nodes.get(node.id)
        tracked.port = 1
        with pytest.raises(AlreadyExistsError), uow.savepoint():
            tracked.name = "taken"
        with undone(uow):
            tracked.port = 2
        assert (tracked.name, tracked.port) == ("gw-1", 1)
    assert storage.nodes.get(node.id).port == 1


def test_commit_checks_versions_and_run_retries(storage, node, raw):
    with pytest.raises(ConflictError), storage.begin() as uow:
        uow.nodes.get(node.id).port = 1
        raw.execute("UPDATE nodes SET port = 10")
    ports = []

    def increment(uow):
        tracked = uow.nodes.get(node.id)
        ports.append(tracked.port)
        tracked.port += 1
        if len(ports) < 3:
            raw.execute("UPDATE nodes SET port = port + 10")
        return tracked

    assert storage.run(increment).port == 31
    assert ports == [10, 20, 30]


@pytest.mark.parametrize("fails_in_flush", [False, True])
def test_run_writes_objects_from_outside_again(storage, node, raw, fails_in_flush):
    site = Site(id=7, racks=[Rack(id=7)])
    spoke = new_node("spoke")
    stored = storage.repository(Site).get(1)
    stored.name = "renamed"
    attempts = []

    def work(uow):
        uow.repository(Site).add(site)
        uow.nodes.put(spoke)
        uow.repository(Site).update(stored)
        attempts.append(uow.nodes.get(node.id))
        attempts[-1].port = 1
        if len(attempts) == 1:
            if not fails_in_flush:
                raise SerializationError
            raw.execute("UPDATE nodes SET port = 10")

    storage.run(work)
    assert len(attempts) == 2
    assert storage.repository(Rack).get(7).site_id == 7
    assert storage.nodes.get_by_name("spoke").id == spoke.id
    assert storage.repository(Site).get(1).name == "renamed"


@pytest.mark.parametrize(
    ("name", "value"),
    [("port", "80"), ("port", 70_000), ("name", None), ("name", "a\0"), ("status", "up"), ("labels", {"a": 1})],
)
def test_commit_rejects_what_update_rejects(storage, node, name, value):
    setattr(node, name, value)
    with pytest.raises(InvalidInputError) as expected:
        storage.nodes.update(node)
    with storage.unit_of_work() as uow:
        tracked = uow.nodes.get(node.id)
        before = getattr(tracked, name)
        setattr(tracked, name, value)
        with pytest.raises(InvalidInputError) as error:
            uow.commit()
        setattr(tracked, name, before)
        tracked.description = "corrected"
        uow.commit()
    assert (str(error.value), error.value.field) == (str(expected.value), expected.value.field)
    assert storage.nodes.get(node.id).description == "corrected"


def test_assigned_none_is_stored_as_null(storage, node):
    storage.nodes.update_many(Node.id == node.id, values={"port": 1})
    with storage.begin() as uow:
        uow.nodes.get(node.id).port = None
    assert storage.nodes.get(node.id).port is None


def test_rejected_add_leaves_nothing_in_the_session(storage):
    with storage.begin() as uow:
        with pytest.raises(InvalidInputError, match=r"Unit\.name"):
            uow.repository(Site).add(Site(id=7, racks=[Rack(id=7, units=[Unit(id=7, name=7)])]))
        uow.repository(Site).add(Site(id=8))
    assert list_ids(storage.repository(Site).list()) == [1, 2, 8]


def test_read_only_unit_of_work_refuses_changes(storage, node):
    with pytest.raises(InvalidInputError, match="read-only"), storage.begin(read_only=True) as uow:
        uow.nodes.get(node.id).port = 1


@pytest.mark.parametrize("reload", ["never", "rollback", "commit", "lock"])
def test_in_place_changes_and_generated_values_are_stored(storage, reload):
    key = storage.repository(Report).add(Report(data={"n": 1})).id
    with storage.begin() as uow:
        report = uow.repository(Report).get(key)
        if reload in ("rollback", "commit"):
            getattr(uow, reload)()
        uow.repository(Report).get(key, for_update=reload == "lock")
        report.data["n"] += 1
        report.readers.append("ops")
    stored = storage.repository(Report).get(key)
    assert (stored.data, stored.readers) == ({"n": 2}, ["ops"])
    assert (report.changed, report.body) == (stored.changed, "long")


def test_locking_read_and_read_after_commit_see_other_writers(storage, node, raw):
    with storage.begin() as uow:
        tracked = uow.nodes.get(node.id, load=[Node.mesh])
        raw.execute("UPDATE nodes SET port = 10")
        assert uow.nodes.get(node.id).port == 8443
        assert uow.nodes.get(node.id, for_update=True).port == 10
        uow.commit()
        raw.execute("UPDATE nodes SET port = 20")
        assert [listed.port for listed in uow.nodes.list()] == [20]
        tracked.port += 1
    assert (tracked.port, tracked.mesh.name) == (21, "office")


def test_commit_unloads_only_relationships_that_have_become_untrue(storage):
    with storage.begin() as uow:
        racks = uow.repository(Rack).list(load=[Rack.site, Rack.units])
        sites = uow.repository(Site).list(load=[Site.racks])
        racks[0].site_id = 2
        racks[1].units.append(Unit(id=9))
        uow.repository(Unit).delete(4)
    assert [sa.inspect(site).unloaded for site in sites] == [set(), set()]
    assert [sa.inspect(rack).unloaded - {"tags"} for rack in racks] == [{"site"}, set(), set()]
    assert (list_ids(sites[0].racks), racks[2].units) == ([2], [])
    assert list_ids(racks[1].units) == [3, 9]


@pytest.mark.heavy
def test_stream_that_changes_its_objects_keeps_few_of_them(url, storage):
    storage.nodes.add_many(new_node(f"n{number}") for number in range(3000))
    references = []
    with MeshStorage.open(url) as sync, sync.begin() as uow:
        for tracked in uow.nodes.stream(batch_size=100):
            tracked.labels["seen"] = "yes"
            references.append(weakref.ref(tracked))
        gc.collect()
        assert sum(reference() is not None for reference in references) <= 200
    assert storage.nodes.count(selector="seen=yes") == 3000


def test_session_without_autoflush_and_listener_that_calls_a_repository(url, storage, node):
    sessions = sessionmaker(autoflush=False)

    @sa.event.listens_for(sessions, "before_flush")
    def audit(session, *_):
        for entity in session.dirty:
            session.add(Report(title=f"{entity.name} of {uow.nodes.count()}"))

    with MeshStorage.open(url, session_class=sessions) as tracking, tracking.begin() as uow:
        tracked = uow.nodes.get(node.id)
        tracked.port = 1
        assert uow.nodes.count(Node.port == 1) == 0
        uow.nodes.update_many(Node.port == 1, values={"description": "bulk"})
        assert tracked.description == "bulk"
    assert [report.title for report in storage.repository(Report).list()] == ["gw-1 of 1"]


def test_edits_are_stored_by_blocks_consumers_and_tasks(url, storage, node, tmp_path):
    stop = threading.Event()

    def increment(uow, *_):
        uow.nodes.get(node.id).port += 1
        stop.set()

    with MeshStorage.open(url) as tracking:
        tracking.run(increment)
        assert sa.inspect(tracking.nodes.get(node.id)).detached
        for concurrency in (1, 2):
            stop.clear()
            tracking.messages.send(Message(id=f"{node.id}{concurrency}", from_node="a", to_node=node.id, content=b""))
            tracking.consume(node.id, increment, stop=stop, concurrency=concurrency)
        stop.clear()
        tracking.every(node.id, 60, increment, stop=stop)
        (tmp_path / "nodes.csv").write_text("name,ip_address,port\ngw-1,10.0.0.1,1\n")
        assert topology.import_file(tracking, tmp_path / "nodes.csv", mesh="office", dry_run=True).nodes.changed == 1
    assert storage.nodes.get(node.id).port == 8447


def test_async_storage_stores_edits_at_the_commit(url, storage, node):
    async def change():
        async with AsyncMeshStorage.open(url) as tracking:
            with suppress(Undo):
                async with tracking.begin() as uow:
                    (await uow.nodes.get(node.id)).port = 2
                    raise Undo
            async with tracking.unit_of_work() as uow:
                site = await uow.repository(Site).get(1, load=selectinload(Site.racks).selectinload(Rack.units))
                site.racks[0].units.pop()
                await uow.commit()
                return site.id, list_ids(site.racks[0].units), uow.nodes.fallback_reasons

    assert asyncio.run(change()) == (1, [1], ())
    assert storage.nodes.get(node.id).port == 8443
    assert storage.repository(Unit).find(2) is None


def test_between_returns_only_the_routes_that_connect_both_nodes(storage):
    with storage.begin() as uow:
        hub, left, right = uow.nodes.add_many(map(new_node, ["hub", "left", "right"]))
        route, _ = uow.routes.add_many(
            Route(source_node_id=spoke.id, target_node_id=hub.id, bidirectional=True) for spoke in (left, right)
        )
        assert uow.routes.between(left.id, right.id) == []
        assert uow.routes.between(left.id, hub.id) == [route]
