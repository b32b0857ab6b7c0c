"""Tests of an application's subclasses of the repositories."""

import ast
import asyncio
import inspect
import textwrap
from contextlib import asynccontextmanager, contextmanager
from functools import wraps

import pytest
from sqlalchemy import event, func, select
from sqlalchemy.orm import with_loader_criteria

from mesh_storage import (
    InvalidInputError,
    MeshRepository,
    MeshStorage,
    MeshStorageError,
    MessageRepository,
    ModelRepository,
    Node,
    NodeRepository,
    NotFoundError,
    RouteRepository,
    SerializationError,
)
from mesh_storage.aio import AsyncMeshStorage, AsyncModelRepository
from tests.admin.models import Gateway, Site
from tests.support.helpers import at_once, node, refused
from tests.telemetry.recorder import Recorder


class Sites(ModelRepository[Site]):
    HOME = "nl"
    country = HOME

    @staticmethod
    def normalize(name):
        return name.lower()

    @property
    def size(self):
        return self.count()

    def in_country(self, code=None):
        return self.list(Site.country == (code or self.country), order_by="name")

    def count_racks(self):
        return self.session.scalar(select(func.sum(Site.racks)))

    def extend(self, site_id):
        self.get(site_id, for_update=True).racks += 1

    def open(self, names, after=lambda: None):
        added = self.add_many(Site(name=name) for name in names)
        self.session.add(Gateway(site=added[0], slot=1))
        after()
        return added

    def names(self):
        for site in self.stream(order_by="name", batch_size=1):
            yield site.name

    def everything(self):
        return self.stream(order_by="name")

    def claim(self, site_id):
        return self.patch(site_id, {"contact": "me"})


class AsyncSites(AsyncModelRepository[Site]):
    async def count_racks(self):
        return await self.session.scalar(select(func.sum(Site.racks)))

    async def extend(self, site_id):
        (await self.get(site_id)).racks += 1

    async def names(self):
        async for site in self.stream(order_by="name"):
            yield site.name

    def queue(self, name):
        self.session.add(Site(name=name))


class DutchSites(ModelRepository[Site]):
    def find(self, key, *more, **options):
        site = super().find(key, *more, **options)
        return site if site is not None and site.country == "nl" else None

    def page(self, *criteria, **options):
        return super().page(Site.country == "nl", *criteria, **options)

    def add_many(self, entities):
        added = super().add_many(entities)
        if any(site.country != "nl" for site in added):
            raise ValueError("abroad")
        return added


class Crud[M](ModelRepository[M]):
    def is_empty(self):
        return not self.exists()


@pytest.fixture(params=["plain", "measured"])
def storage(request, url, raw):  # noqa: ARG001 - it empties the tables
    with MeshStorage.open(url, telemetry=Recorder().telemetry() if request.param == "measured" else None) as opened:
        yield opened


def test_own_methods_use_the_inherited_ones_and_the_session(repositories):
    sites = repositories.repository(Sites)
    ams, _ = sites.add_many([Site(name="ams", racks=2), Site(name="fra", country="de")])
    sites.extend(ams.id)
    assert [site.name for site in sites.in_country("de")] == ["fra"]
    assert sites.count_racks() == 3
    assert [*sites.names()] == [site.name for site in sites.everything()] == ["ams", "fra"]
    assert sites.claim(ams.id).contact == "me"
    assert (sites.HOME, sites.normalize("AMS")) == ("nl", "ams")


def test_own_repository_shares_the_session_and_keeps_its_attributes(storage):
    with storage.begin() as uow:
        sites = uow.repository(Sites)
        assert isinstance(sites, Sites)
        assert sites.session is uow.session
        sites.add(Site(name="fra", country="de"))
        sites.country = "de"
        assert len(sites.in_country()) == sites.size == 1


def test_direct_call_is_one_transaction(storage):
    sites = storage.repository(Sites)
    with pytest.raises(ZeroDivisionError):
        sites.open(["ams", "fra"], lambda: 1 / 0)
    assert sites.count() == 0
    assert [site.version for site in sites.open(["ams", "fra"])] == [1, 1]
    assert (sites.count(), storage.repository(Gateway).count()) == (2, 1)


def test_direct_call_is_retried_with_the_same_items(storage):
    failures = [SerializationError()]

    def fail_once():
        if failures:
            raise failures.pop()

    storage.repository(Sites).open(iter(["ams", "fra"]), fail_once)
    assert storage.repository(Site).count() == 2


def test_direct_call_has_no_session_or_transaction_outside_its_methods(storage):
    sites = storage.repository(Sites)
    with pytest.raises(AttributeError, match=r"use uow\.session"):
        sites.session  # noqa: B018
    with pytest.raises(MeshStorageError, match=r"Sites\.size"):
        sites.size  # noqa: B018
    with refused("for_update"):
        storage.repository(DutchSites).get(1, for_update=True)


def test_direct_call_uses_the_options_of_its_view(storage):
    site = storage.repository(Site).add(Site(name="ams", racks=1))
    on_replica = storage.with_options(replica=True).repository(Sites)
    assert on_replica.count_racks() == 1
    with refused("read_only"):
        on_replica.extend(site.id)
    with storage.begin() as uow:
        uow.repository(Site).get(site.id, for_update=True)
        with pytest.raises(MeshStorageError, match="timeout"):
            storage.with_options(timeout=0.05).repository(Sites).claim(site.id)


def test_no_direct_call_bypasses_an_override(storage):
    fra = storage.repository(Site).add(Site(name="fra", country="de"))
    sites = storage.repository(DutchSites)

    def get_hidden():
        with pytest.raises(NotFoundError):
            sites.get(fra.id)
        return sites.find(fra.id)

    assert at_once(16, lambda: [get_hidden() for _ in range(5)]) == [[None] * 5] * 16
    with pytest.raises(ValueError, match="abroad"):
        sites.add(Site(name="muc", country="de"))
    assert sites.page().items == []
    assert [site.name for site in sites.stream()] == ["fra"]  # As in a unit of work, `stream` does not call `page`.


@pytest.mark.parametrize("kind", [ModelRepository, MeshRepository, NodeRepository, RouteRepository])
def test_methods_that_call_public_methods_declare_it(kind):
    def list_called(name):
        tree = ast.parse(textwrap.dedent(inspect.getsource(getattr(kind, name))))
        for part in ast.walk(tree):
            is_member = isinstance(part, ast.Attribute) and ast.unparse(part.value) == "self"
            if is_member and inspect.isfunction(getattr(kind, part.attr, None)):
                yield from list_called(part.attr) if part.attr.startswith("_") else [part.attr]

    methods = {name: member for name, member in inspect.getmembers(kind, inspect.isfunction) if name[0] != "_"}
    delegating = {name for name in methods if any(list_called(name))}
    assert "get" in delegating
    assert delegating <= {name for name, method in methods.items() if hasattr(method, "delegates")}


def test_model_is_found_through_generic_bases_and_quoted_names(repositories):
    class Derived(Crud[Site]):
        pass

    class Quoted(ModelRepository["Site"]):
        pass

    class Again(Derived):
        pass

    assert repositories.repository(Crud[Site]).is_empty()
    repositories.repository(Quoted).add(Site(name="ams"))
    assert not repositories.repository(Again).is_empty()


def test_any_repository_of_nodes_removes_their_states(repositories):
    class Nodes(NodeRepository):
        def first_named(self, name):
            return self.first(name_contains=name)

    a, b = repositories.repository(Nodes).add_many(map(node, "ab"))
    repositories.node_states.put_many({"a": {}, "b": {}})
    assert repositories.repository(Nodes).first_named("b").id == b.id
    repositories.repository(Nodes).delete(a.id)
    repositories.repository(Crud[Node]).delete(b.id)
    assert repositories.node_states.count() == 0


class Unnamed(ModelRepository):
    pass


class Mismatched(NodeRepository[Site]):
    pass


class Colliding(ModelRepository[Site]):
    def _list(self):
        return []


class Unimported(ModelRepository["Nowhere"]):
    pass


class Messages(MessageRepository):
    pass


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (Unnamed, "names no model"),
        (Crud, "names no model"),
        (Mismatched, "Site is not a Node"),
        (Colliding, r"Colliding\._list has the name of a private member"),
        (Unimported, "names the model Nowhere"),
        (Messages, "does not derive from ModelRepository"),
        (AsyncSites, "in the same API"),
    ],
)
def test_unusable_class_is_refused_with_its_reason(repositories, kind, reason):
    with refused("model", reason):
        repositories.repository(kind)


@pytest.mark.parametrize("is_measured", [False, True])
@pytest.mark.usefixtures("raw")
def test_own_repository_works_under_asyncio(url, is_measured):
    async def main():
        async with AsyncMeshStorage.open(url, telemetry=Recorder().telemetry() if is_measured else None) as storage:
            sites = storage.repository(AsyncSites)
            ams = await sites.add(Site(name="ams"))
            await sites.extend(ams.id)
            with pytest.raises(InvalidInputError, match="declare it with async def"):
                sites.queue("fra")
            async with storage.begin() as uow:
                uow.repository(AsyncSites).queue("fra")
                await uow.repository(AsyncSites).extend(ams.id)
                assert [name async for name in uow.repository(AsyncSites).names()] == ["ams", "fra"]
            return await sites.count_racks(), [name async for name in sites.names()]

    assert asyncio.run(main()) == (2, ["ams", "fra"])


def test_method_with_the_name_of_another_repositorys_stream_runs(repositories):
    class Subscribers(ModelRepository[Site]):
        def subscribe(self, name):
            return self.add(Site(name=name))

    repositories.repository(Subscribers).subscribe("ams")
    assert repositories.repository(Site).count() == 1


def test_decorated_generator_returns_what_its_decorator_returns(storage):
    def collected(method):
        return wraps(method)(lambda *args: [*method(*args)])

    class Decorated(ModelRepository[Site]):
        @collected
        def open(self, names):
            for name in names:
                yield self.add(Site(name=name)).name

        @contextmanager
        def editing(self, name):
            yield self.get(Site.name == name, for_update=True)

    assert storage.repository(Decorated).open("ab") == ["a", "b"]
    with storage.begin() as uow, uow.repository(Decorated).editing("a") as site:
        site.racks = 1
    assert storage.repository(Site).count(Site.racks == 1) == 1


def test_inherited_methods_do_not_bypass_a_constructor(storage):
    def restrict(execution):
        execution.statement = execution.statement.options(with_loader_criteria(Site, Site.country == "nl"))

    class Restricted(ModelRepository[Site]):
        def __init__(self, *args):
            super().__init__(*args)
            event.listen(self.session, "do_orm_execute", restrict)

    storage.repository(Site).add_many([Site(name="ams"), Site(name="fra", country="de")])
    with storage.begin() as uow:
        assert uow.repository(Restricted).count() == 1
    assert storage.repository(Restricted).count() == 1
    assert [site.name for site in storage.repository(Restricted).stream()] == ["ams"]


@pytest.mark.usefixtures("raw")
def test_direct_call_is_retried_with_the_same_items_of_an_async_iterator(url):
    failures = [SerializationError()]

    class Importer(AsyncModelRepository[Site]):
        async def open(self, names):
            async for name in names:
                await self.add(Site(name=name))
            if failures:
                raise failures.pop()

    async def read_names():
        yield "ams"
        yield "fra"

    async def main():
        async with AsyncMeshStorage.open(url) as storage:
            await storage.repository(Importer).open(read_names())
            return await storage.repository(Site).count()

    assert asyncio.run(main()) == 2


@pytest.mark.usefixtures("raw")
def test_telemetry_leaves_context_managers_and_plain_generators_alone_under_asyncio(url):
    class Helpers(AsyncModelRepository[Site]):
        @asynccontextmanager
        async def opening(self, name):
            yield await self.add(Site(name=name))

        def spell(self, site):
            yield from site.name

    async def main():
        async with (
            AsyncMeshStorage.open(url, telemetry=Recorder().telemetry()) as storage,
            storage.begin() as uow,
            uow.repository(Helpers).opening("ams") as site,
        ):
            return [*uow.repository(Helpers).spell(site)]

    assert asyncio.run(main()) == ["a", "m", "s"]
