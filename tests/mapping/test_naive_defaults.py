"""Tests of Python defaults without a time zone."""

from datetime import UTC, datetime

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage import InvalidInputError, MeshStorage


class InUtc(sa.TypeDecorator):
    impl = sa.DateTime(timezone=True)
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value and value.replace(tzinfo=UTC)


class Base(orm.DeclarativeBase):
    pass


class Sample(Base):
    __tablename__ = "samples"
    id = sa.Column(sa.Integer, primary_key=True)
    value = sa.Column(sa.Integer)
    taken = sa.Column(sa.DateTime(timezone=True), default=datetime.now, onupdate=datetime.now)
    local = sa.Column(sa.DateTime(), default=datetime.now)
    converted = sa.Column(InUtc, default=datetime.now)


@pytest.fixture
def storage(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as opened:
        opened.run(lambda uow: Base.metadata.create_all(uow.session.connection()))
        yield opened


WRITES = {
    "add": lambda uow: uow.repository(Sample).add(Sample(id=2)),
    "put_many": lambda uow: uow.repository(Sample).put_many([Sample(id=2), Sample(id=3)]),
    "flush": lambda uow: uow.session.add(Sample(id=2)),
    "insert": lambda uow: uow.session.execute(sa.insert(Sample), [{"id": 2}, {"id": 3}]),
    "edit": lambda uow: setattr(uow.repository(Sample).get(1), "value", 1),
    "update": lambda uow: uow.session.execute(sa.update(Sample).values(value=1)),
    "update_many": lambda uow: uow.repository(Sample).update_many(Sample.id == 1, values={"value": 1}),
}


@pytest.mark.parametrize("write", WRITES)
def test_naive_default_is_rejected_only_where_the_server_would_guess_its_zone(storage, write):
    samples = storage.repository(Sample)
    taken = samples.add(Sample(id=1, taken=datetime.now(UTC))).taken
    with pytest.raises(InvalidInputError, match=r"samples\.taken has no time zone"):
        storage.run(WRITES[write])
    assert [sample.taken for sample in samples.list()] == [taken]
