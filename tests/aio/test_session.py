"""`uow.session` under asyncio: its bind, and the subclasses of `AsyncSession`."""

import pytest
import sqlalchemy as sa
from sqlalchemy import event, orm
from sqlalchemy.exc import MissingGreenlet, SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker

from mesh_storage import ConfigurationError, MeshStorage, Node
from mesh_storage.aio import AsyncMeshStorage
from tests.support.helpers import node

COUNT = sa.select(sa.func.count()).select_from(Node)
USES = {
    "connect": lambda bind: bind.connect(),
    "begin": lambda bind: bind.engine.begin(),
    "execute": lambda bind: bind.execute(COUNT),
    "async engine": lambda bind: AsyncEngine(bind).execution_options(isolation_level="SERIALIZABLE"),
    "session": lambda bind: orm.Session(bind).scalar(COUNT),
    "create_all": lambda bind: sa.MetaData().create_all(bind),
    "inspect": sa.inspect,
    "engine listener": lambda bind: event.listen(bind, "begin", print),
    "pool listener": lambda bind: event.listen(bind.engine, "checkout", print),
    "pool": lambda bind: bind.pool,
    "options": lambda bind: bind.execution_options(schema_translate_map={None: "acme"}),
    "options in place": lambda bind: bind.update_execution_options(schema_translate_map={None: "acme"}),
    "optional method": lambda bind: hasattr(bind, "execution_options"),
    "echo": lambda bind: setattr(bind, "echo", True),
}


def test_get_bind_names_the_dialect_without_taking_a_connection(run_at_rest):
    async def work(storage):
        async with storage.begin() as holder, storage.begin() as uow:
            await holder.nodes.count()  # This takes the pool's only connection.
            bind = uow.session.get_bind(clause=COUNT)
            assert (bind.dialect.name, bind.engine.driver) == ("postgresql", "psycopg")
            assert "count(*)" in str(COUNT.compile(bind))

    run_at_rest(work)


def test_result_of_get_bind_refuses_connections_listeners_and_options(run_at_rest):
    async def work(storage):
        async with storage.begin() as uow:
            await uow.nodes.add(node())
            for name, use in USES.items():
                with pytest.raises((SQLAlchemyError, AttributeError)):
                    use(uow.session.get_bind())
                    pytest.fail(name)
        assert await storage.nodes.count() == 1

    run_at_rest(work)


def test_get_bind_inside_run_sync_is_the_connection_of_the_transaction(run_at_rest):
    async def work(storage):
        async with storage.begin() as uow:
            await uow.nodes.add(node())
            assert await uow.session.run_sync(lambda session: session.get_bind().scalar(COUNT)) == 1

    run_at_rest(work)


def test_lazy_load_without_await_raises_and_the_work_continues(run_at_rest):
    async def work(storage):
        async with storage.begin() as uow:
            uow.session.add(added := node())
            await uow.session.flush()
            uow.session.expire(added)
            with pytest.raises(MissingGreenlet, match="greenlet_spawn has not been called"):
                _ = added.name
        assert await storage.nodes.count() == 1

    run_at_rest(work)


def test_session_can_begin_after_a_commit_and_a_lazy_load_without_await(run_at_rest):
    async def work(storage):
        async with storage.begin() as uow:
            uow.session.add(added := node())
            await uow.commit()
            uow.session.expire(added)
            with pytest.raises(MissingGreenlet):
                _ = added.name
            async with uow.session.begin():
                uow.session.add(node("b"))
        assert await storage.nodes.count() == 2

    run_at_rest(work)


def test_begin_listener_that_follows_get_bind_outlasts_a_savepoint(run_at_rest):
    def select_tenant(_session, _transaction, connection):
        connection.exec_driver_sql("SET LOCAL app.tenant = 'acme'")

    async def work(storage):
        async with storage.begin() as uow:
            with pytest.raises(KeyError):
                async with uow.savepoint():
                    uow.session.get_bind()
                    event.listen(uow.session.sync_session, "after_begin", select_tenant)
                    await uow.session.scalar(COUNT)
                    raise KeyError
            assert await uow.session.scalar(sa.text("SHOW app.tenant")) == "acme"

    run_at_rest(work)


class Retiring(orm.Session):
    def delete(self, instance):
        instance.description = "retired"


class Helpers:
    @property
    def tenant(self): ...

    @classmethod
    def create(cls): ...


class AsyncRetiring(Helpers, AsyncSession):
    async def delete(self, instance):
        instance.description = "retired"


class OnlyNamesSyncClass(AsyncSession):
    label: str = "retiring"
    sync_session_class = Retiring


def delete_node(run, url, session_class):
    async def main():
        async with AsyncMeshStorage.open(url, session_class=session_class) as storage:
            async with storage.begin() as uow:
                await uow.session.delete(await uow.session.get(Node, (await uow.nodes.add(node())).id))
            return [stored.description for stored in await storage.nodes.list()]

    return run(main())


@pytest.mark.parametrize("maker", [lambda class_: class_, async_sessionmaker, orm.sessionmaker])
def test_open_rejects_an_async_class_with_overrides(run, mesh_storage_url, maker):
    with pytest.raises(ConfigurationError, match="AsyncRetiring overrides delete of AsyncSession"):
        delete_node(run, mesh_storage_url, maker(class_=AsyncRetiring))
    with pytest.raises(ConfigurationError, match="AsyncRetiring overrides delete"):
        MeshStorage.open(mesh_storage_url, session_class=maker(class_=AsyncRetiring))


@pytest.mark.parametrize("given", [Retiring, OnlyNamesSyncClass, async_sessionmaker(sync_session_class=Retiring)])
def test_override_in_the_sync_class_applies(run, mesh_storage_url, given):
    assert delete_node(run, mesh_storage_url, given) == ["retired"]
