"""The library's models behave like their twins, which are ordinary SQLAlchemy models of the same tables."""

import asyncio
import copy

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm.exc import StaleDataError

from mesh_storage import MeshStorage
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models.inspection import public_name
from tests.support.helpers import listening
from tests.support.model_rows import MODELS, PARENTS, build_values, list_columns, read_row


class TwinBase(orm.DeclarativeBase):
    pass


def build_twin(model):
    mapper = sa.inspect(model)
    table = model.__table__.to_metadata(TwinBase.metadata)
    body = {public_name(mapped.key): table.c[mapped.columns[0].name] for mapped in mapper.column_attrs}
    options = {"eager_defaults": True}
    if mapper.version_id_col is not None:
        options |= {"version_id_col": table.c.version, "version_id_generator": False}
    options["include_properties"] = [*body.values()]
    return type(f"Twin{model.__name__}", (TwinBase,), {"__table__": table, "__mapper_args__": options, **body})


TWINS = {model: build_twin(model) for model in MODELS}
each_model = pytest.mark.parametrize("model", MODELS)


@pytest.fixture(scope="module")
def storage(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as opened:
        with opened.begin() as uow:
            uow.session.connection().exec_driver_sql(PARENTS)
        yield opened


@pytest.fixture(scope="module", params=["Session", "AsyncSession", "uow.session", "async uow.session"])
def run(request, storage):
    """Yield a function that calls another with a Session, and rolls its work back."""
    url = sa.make_url(storage.url).set(drivername="postgresql+psycopg")
    engine = sa.create_engine(url)
    async_engine = create_async_engine(url)

    def in_session(work):
        with orm.Session(engine) as session:
            return work(session)

    async def in_async_session(work):
        async with AsyncSession(async_engine) as session:
            return await session.run_sync(work)

    def in_unit(work):
        with storage.unit_of_work() as uow:
            return work(uow.session)

    async def in_async_unit(work):
        async with async_storage.unit_of_work() as uow:
            return await uow.session.run_sync(work)

    async def open_async():
        return await AsyncMeshStorage.open(storage.url)

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        async_storage = runner.run(open_async())
        yield {
            "Session": in_session,
            "AsyncSession": lambda work: runner.run(in_async_session(work)),
            "uow.session": in_unit,
            "async uow.session": lambda work: runner.run(in_async_unit(work)),
        }[request.param]
        runner.run(async_storage.close())
        runner.run(async_engine.dispose())
    engine.dispose()


class Trial:
    """One use of an object of `cls`, which is `model` or its twin."""

    def __init__(self, model, cls):
        self.model = model
        self.cls = cls
        self.columns = list_columns(model)
        self.key = tuple(build_values(model)[name] for name, column in self.columns.items() if column.primary_key)

    def construct(self, variant=0):
        return self.cls(**build_values(self.model, variant))

    def insert_row(self, session, variant):
        values = {self.columns[name]: value for name, value in build_values(self.model, variant).items()}
        session.execute(self.model.__table__.insert().values(values))

    def obtain(self, storage, origin):
        """Return an object whose row does not exist any more."""
        entity = self.construct()
        with storage.unit_of_work() as uow:
            if origin.startswith("read"):
                self.insert_row(uow.session, 0)
                entity = uow.session.get(self.cls, self.key, options=[orm.undefer("*")])
                uow.session.expunge(entity)
            if origin == "read by a repository" and self.cls is self.model:
                entity = uow.repository(self.cls).get(*self.key)
            if origin == "rolled back after a flush":
                uow.session.add(entity)
                uow.session.flush()
            if origin == "rolled back after add":
                uow.repository(self.cls).add(entity)
            uow.rollback()
        return entity

    def describe(self, entity, moment):
        state = sa.inspect(entity)
        facts = {
            (moment, flag): getattr(state, flag)
            for flag in ("transient", "pending", "persistent", "detached", "identity")
        }
        for mapped in state.mapper.column_attrs:
            if (name := public_name(mapped.key)) in self.columns:
                facts[f"history {moment}", name] = [*map(list, state.attrs[mapped.key].history)]
        facts[f"history {moment}", "modified"] = state.modified
        return facts

    def observe(self, session, entity, use):
        facts = {("value", name): getattr(entity, name) for name in self.columns} | self.describe(entity, "before")
        entity = use(self, session, entity)
        facts |= self.describe(entity, "in the session")
        try:
            session.flush()
        except StaleDataError:  # SQLAlchemy keeps the version of a flush that was rolled back.
            return facts | {("flush", "error"): StaleDataError}
        facts |= self.describe(entity, "after")
        row = read_row(session, self.model)
        session.rollback()
        return facts | {("row", name): row.get(name) for name in self.columns}


def add(trial, session, entity):
    state = sa.inspect(entity)
    if state.detached:
        trial.insert_row(session, 0)
        if (version := state.mapper.version_id_col) is not None:  # The row that was read had another version.
            stored = session.scalar(sa.select(sa.func.max(version)))
            orm.attributes.set_committed_value(entity, state.mapper.get_property_by_column(version).key, stored)
    session.add(entity)
    return entity


def edit(trial, session, entity):
    for name, value in build_values(trial.model, 1).items():
        setattr(entity, name, value)
    return add(trial, session, entity)


def delete(trial, session, entity):
    add(trial, session, entity)
    session.flush()
    session.delete(entity)
    return entity


def merge(_trial, session, entity):
    return session.merge(entity)


def clone(trial, session, entity):
    orm.make_transient(entity)
    return add(trial, session, entity)


def deep_copy(trial, session, entity):
    return clone(trial, session, copy.deepcopy(entity))


def replace(trial, session, entity):
    trial.insert_row(session, 2)
    session.delete(session.get(trial.cls, trial.key))
    return clone(trial, session, entity)


def bulk_save(_trial, session, entity):
    orm.make_transient(entity)
    session.bulk_save_objects([entity], return_defaults=True)
    return entity


USES = [add, edit, delete, merge, clone, deep_copy, replace, bulk_save]
ORIGINS = [
    "constructed",
    "read by a session",
    "read by a repository",
    "rolled back after a flush",
    "rolled back after add",
]
INSTANT_DEFAULTS = "An id or a column default that an `init` listener sets has no history"


@each_model
def test_model_behaves_like_its_twin(storage, run, model):
    def observe(cls, origin, use):
        trial = Trial(model, cls)
        entity = trial.obtain(storage, origin)
        return run(lambda session: trial.observe(session, entity, use))

    differences = []
    for origin in ORIGINS:
        for use in USES:
            ours, twin = (observe(cls, origin, use) for cls in (model, TWINS[model]))
            differences += (
                f"{origin}, {use.__name__}, {fact}: {ours.get(fact)} != {twin.get(fact)}"
                for fact in ours | twin
                if ours.get(fact) != twin.get(fact)
            )
    assert not differences, "\n".join(differences)


@each_model
def test_constructed_object_replaces_a_deleted_row(run, model):
    trial = Trial(model, model)
    facts = run(lambda session: trial.observe(session, trial.construct(), replace))
    assert {name: facts["row", name] for name in trial.columns} == build_values(model)


@each_model
def test_init_listener_of_all_mappers_can_change_the_arguments(model):
    changed = build_values(model, 1)
    with listening("init", lambda _entity, _args, keywords: keywords.update(changed), orm.Mapper):
        ours, twin = model(), TWINS[model]()
    trial = Trial(model, model)
    facts = trial.describe(twin, "before")
    differing = {
        name for (subject, name), value in trial.describe(ours, "before").items() if value != facts[subject, name]
    }
    defaults = {name: column.default for name, column in trial.columns.items() if column.default}
    assert differing == {
        name for name, default in defaults.items() if default.is_callable or default.arg is changed[name]
    }, INSTANT_DEFAULTS
    assert {name: getattr(ours, name) for name in changed} == changed
