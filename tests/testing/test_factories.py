"""Tests for the factories in `mesh_storage.testing`, with the sync and async APIs."""

import asyncio

import pytest

from mesh_storage import InvalidInputError, UnitOfWork, testing
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.testing import MessageFactory, NodeFactory, RouteFactory
from tests.support.keyed_repositories import FACTORIES


class EdgeFactory(testing.NodeFactory):
    """An application's subclass of a library factory."""

    region_id = "edge"


@pytest.mark.parametrize("name", FACTORIES)
def test_factory_create_stores_rows_and_build_does_not(uow: UnitOfWork, name: str) -> None:
    built = FACTORIES[name].build()
    assert len(FACTORIES[name].build_batch(2)) == 2
    assert getattr(uow, name).count() == 0
    created = [FACTORIES[name].create(uow=uow), *FACTORIES[name].create_batch(2, uow=uow)]
    assert {type(built)} == set(map(type, created))
    assert getattr(uow, name).count() == 3


@pytest.mark.parametrize("name", FACTORIES)
def test_factory_create_works_with_async_unit_of_work(mesh_storage_url: str, name: str) -> None:
    async def main() -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, storage.unit_of_work() as uow:
            created = [await FACTORIES[name].create(uow=uow), *await FACTORIES[name].create_batch(2, uow=uow)]
            assert len(set(map(type, created))) == 1
            assert await getattr(uow, name).count() == 3

    asyncio.run(main())


def test_factory_applies_subclass_defaults_and_keyword_overrides(uow: UnitOfWork) -> None:
    nodes = EdgeFactory.create_batch(2, uow=uow, platform="toaster")
    assert [(each.region_id, each.platform) for each in nodes] == [("edge", "toaster")] * 2


def test_route_factory_creates_only_missing_nodes(uow: UnitOfWork) -> None:
    source = testing.NodeFactory.create(uow=uow)
    route = testing.RouteFactory.create(uow=uow, source_node_id=source.id)
    assert uow.nodes.count() == 2
    assert uow.nodes.find(route.target_node_id) is not None


def test_log_entry_factory_assigns_consecutive_indexes(uow: UnitOfWork) -> None:
    assert [each.index for each in testing.LogEntryFactory.create_batch(3, uow=uow)] == [1, 2, 3]


def test_node_of_a_route_is_chosen_with_an_object(storage):
    with storage.begin() as uow:
        route = RouteFactory.create(uow=uow, source=NodeFactory.build(name="hub"))
    assert (storage.nodes.get(route.source_node_id).name, storage.nodes.count()) == ("hub", 2)


def test_node_of_a_route_is_chosen_with_attributes(storage):
    with storage.begin() as uow:
        route = RouteFactory.create(uow=uow, source__name="hub", target__port=80)
        other = RouteFactory.create(uow=uow, source_node_id=route.source_node_id, target__name="edge")
    assert (route.source.name, storage.nodes.get(route.target_node_id).port) == ("hub", 80)
    assert (storage.nodes.get(other.target_node_id).name, storage.nodes.count()) == ("edge", 3)
    built = RouteFactory.build(source__name="hub")
    assert (built.source.name, built.source.id) == ("hub", built.source_node_id)


def test_node_of_a_route_is_chosen_with_attributes_under_asyncio(mesh_storage_url):
    async def main():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, storage.begin() as uow:
            route = await RouteFactory.create(uow=uow, source__name="hub")
            assert (await uow.nodes.get(route.source_node_id)).name == "hub"

    asyncio.run(main())


def test_message_factory_takes_json_instead_of_content():
    assert MessageFactory.build(json={"version": 2}).json() == {"version": 2}
    with pytest.raises(InvalidInputError, match="not both"):
        MessageFactory.build(json=1, content=b"2")
