"""Factories for an application's models, with the declarations of factory_boy."""

import asyncio
from datetime import UTC, datetime

import factory
import pytest

from mesh_storage import Mesh, Node, Route
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.testing import (
    AggregateFactory,
    MeshFactory,
    NodeFactory,
    NodeStateFactory,
    RouteFactory,
    StateEntryFactory,
)
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.unit_of_work.tracking.models import Rack, Report, Site, Tag, Unit, create_tables


class SiteFactory(AggregateFactory):
    class Meta:
        model = Site

    id = factory.Sequence(int)


class RackFactory(AggregateFactory):
    class Meta:
        model = Rack

    id = factory.Sequence(int)
    site = factory.SubFactory(SiteFactory)


class UnitFactory(AggregateFactory):
    class Meta:
        model = Unit

    id = factory.Sequence(int)


class FullSiteFactory(SiteFactory):
    rack = factory.RelatedFactory(RackFactory, "site")

    @factory.post_generation
    def rename(self, _create, name):
        self.name = name or "hook"


class FullRackFactory(RackFactory):
    @factory.post_generation
    def fill(self, _create, _extracted):
        UnitFactory.create_batch(2, rack_id=self.id)


class MeshNodeFactory(NodeFactory):
    mesh = factory.SubFactory(MeshFactory)


@pytest.fixture
def url(mesh_storage_url):
    migrate(mesh_storage_url, create_tables)
    return mesh_storage_url


@pytest.fixture(params=["sync", "asyncio"])
def create(request, url):
    """Return a function that calls a factory's method in a new unit of work, and commits."""

    def create_sync(method, *args, **kwargs):
        with opener("sync") as opens, opens(url) as storage, storage.begin() as uow:
            return method(*args, uow=uow, **kwargs)

    async def create_async(method, *args, **kwargs):
        async with AsyncMeshStorage.open(url) as storage, storage.begin() as uow:
            return await method(*args, uow=uow, **kwargs)

    return create_sync if request.param == "sync" else lambda *args, **named: asyncio.run(create_async(*args, **named))


def test_declarations_use_the_unit_of_work(create, mesh_storage):
    sites = create(FullSiteFactory.create_batch, 2)
    rack = create(FullRackFactory.create, site__name="given")
    stored = mesh_storage.repository(Site).list(load=[Site.racks])
    assert {site.id: (site.name, len(site.racks)) for site in stored} == {
        rack.site_id: ("given", 1),
        **{site.id: ("hook", 1) for site in sites},
    }
    assert mesh_storage.repository(Unit).count(Unit.rack_id == rack.id) == 2


def test_library_factories_accept_parents(create, mesh_storage):
    first = create(MeshNodeFactory.create)
    second = create(NodeFactory.create, mesh=first.mesh)
    create(RouteFactory.create, source=first, target=second)
    assert mesh_storage.nodes.count() == mesh_storage.nodes.count(Node.mesh_id == first.mesh.id) == 2
    assert mesh_storage.routes.exists(Route.source_node_id == first.id, Route.target_node_id == second.id)


def test_coroutine_hook_receives_the_stored_object(url, mesh_storage):
    class AwaitingFactory(RackFactory):
        @factory.post_generation
        async def fill(self, _create, _extracted):
            await UnitFactory.create(rack_id=self.id)

    async def main():
        async with AsyncMeshStorage.open(url) as storage, storage.begin() as uow:
            return await AwaitingFactory.create(uow=uow)

    assert asyncio.run(main()).id == mesh_storage.repository(Unit).first().rack_id


def test_coroutine_hook_fills_a_collection(url, mesh_storage):
    class TaggedFactory(RackFactory):
        @factory.post_generation
        async def tag(self, _create, _extracted):
            self.tags.append(Tag(id=1))

    async def main():
        async with AsyncMeshStorage.open(url) as storage, storage.begin() as uow:
            return await TaggedFactory.create(uow=uow)

    rack = asyncio.run(main())
    assert [tag.id for tag in mesh_storage.repository(Rack).get(rack.id, load=Rack.tags).tags] == [1]


def test_create_without_a_unit_of_work_names_the_remedy():
    with pytest.raises(TypeError, match=r"uow.*build"):
        SiteFactory.create()


def test_parent_that_was_only_built_is_stored_also_from_a_hook(create, mesh_storage):
    class MovingFactory(NodeFactory):
        @factory.post_generation
        def move(self, _create, _extracted):
            self.mesh = MeshFactory.build(name="second")

    node = create(MovingFactory.create, mesh=MeshFactory.build())
    assert mesh_storage.nodes.get(node.id, load=Node.mesh).mesh.name == "second"
    assert mesh_storage.meshes.count() == 2


def test_hook_fills_a_many_to_many_collection(create, mesh_storage):
    class TaggedFactory(FullRackFactory):
        @factory.post_generation
        def tags(self, _create, tags):
            self.tags.extend(tags)

    tags = mesh_storage.repository(Tag).add_many([Tag(id=1), Tag(id=2)])
    rack = create(TaggedFactory.create, tags=tags)
    assert [tag.id for tag in mesh_storage.repository(Rack).get(rack.id, load=Rack.tags).tags] == [1, 2]


def test_hook_changes_json_in_place(create, mesh_storage):
    class ReportFactory(AggregateFactory):
        class Meta:
            model = Report

        @factory.post_generation
        def approve(self, _create, _extracted):
            self.data["approved"] = True

    report = create(ReportFactory.create)
    assert mesh_storage.repository(Report).get(report.id).data == {"approved": True}


def test_runtime_factories_store_given_times(create, mesh_storage):
    past = datetime(2020, 1, 1, tzinfo=UTC)
    for times in ({"updated_at": past}, {"lost_at": past}, {"updated_at": past, "lost_at": past}):
        state = create(NodeStateFactory.create, **times)
        for found in (state, mesh_storage.node_states.get(state.node_id)):
            assert {name: getattr(found, name) for name in times} == times
    expired = create(StateEntryFactory.create, expires_at=past)
    assert expired.expires_at == past
    assert mesh_storage.state.find(expired.key) is None


def test_hook_changes_a_runtime_value_and_keeps_its_time(create, mesh_storage):
    class BusyFactory(NodeStateFactory):
        @factory.post_generation
        def load(self, _create, _extracted):
            self.state["load"] = 1

    past = datetime(2020, 1, 1, tzinfo=UTC)
    stored = mesh_storage.node_states.get(create(BusyFactory.create, updated_at=past).node_id)
    assert (stored.state["load"], stored.updated_at) == (1, past)


def test_hook_assigns_a_runtime_value_and_its_time(create, mesh_storage):
    expiry = datetime(2100, 1, 1, tzinfo=UTC)

    class ExpiringFactory(StateEntryFactory):
        @factory.post_generation
        def expire(self, _create, _extracted):
            self.value = b"hook"
            self.expires_at = expiry

    stored = mesh_storage.state.get(create(ExpiringFactory.create).key)
    assert (stored.value, stored.expires_at) == (b"hook", expiry)


class MeshFactoryWithHook(MeshFactory):
    hook = factory.PostGeneration(lambda *_: None)


@pytest.mark.parametrize("mesh_factory", [MeshFactory, MeshFactoryWithHook])
def test_merge_of_a_created_object_keeps_later_members(create, mesh_storage, mesh_factory):
    mesh = create(mesh_factory.create)
    node = create(NodeFactory.create, mesh_id=mesh.id)
    with mesh_storage.begin() as uow:
        uow.session.merge(mesh)
    assert mesh_storage.nodes.get(node.id).mesh_id == mesh.id


class ConnectedNodeFactory(NodeFactory):
    route = factory.RelatedFactory(RouteFactory, "source")


@pytest.mark.parametrize(
    "declaration",
    [
        factory.RelatedFactoryList(NodeFactory, "mesh", size=2),
        factory.RelatedFactoryList(ConnectedNodeFactory, "mesh", size=2),
        factory.PostGeneration(lambda mesh, *_: [NodeFactory.create(mesh=mesh), NodeFactory.create(mesh_id=mesh.id)]),
    ],
    ids=["related", "nested", "hook"],
)
def test_mesh_is_created_with_its_nodes(create, mesh_storage, declaration):
    class FullMeshFactory(MeshFactory):
        members = declaration

        @factory.post_generation
        def rename(self, _create, _extracted):
            self.name = "full"

    mesh = create(FullMeshFactory.create)
    assert mesh_storage.meshes.get(mesh.id).name == "full"
    assert mesh_storage.nodes.count(Node.mesh_id == mesh.id) == 2


def test_merge_of_a_mesh_with_related_nodes_keeps_later_members(create, mesh_storage):
    class FullMeshFactory(MeshFactory):
        member = factory.RelatedFactory(NodeFactory, "mesh")

    mesh = create(FullMeshFactory.create)
    create(NodeFactory.create, mesh_id=mesh.id)
    with mesh_storage.begin() as uow:
        uow.session.merge(mesh)
    assert mesh_storage.nodes.count(Node.mesh_id == mesh.id) == 2


def test_loaded_mesh_can_be_updated_after_a_node_was_created_in_it(create, mesh_storage):
    create(MeshNodeFactory.create)
    [mesh] = mesh_storage.meshes.list(load=Mesh.nodes)
    create(NodeFactory.create, mesh=mesh)
    mesh.name = "renamed"
    assert mesh_storage.meshes.update(mesh).name == "renamed"
    assert mesh_storage.nodes.count(Node.mesh_id == mesh.id) == 2
