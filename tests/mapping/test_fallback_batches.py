"""Through a Session, the number of statements of `put_many` does not depend on the number of objects."""

import itertools
from uuid import UUID

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.ext.mutable import MutableDict

from tests.mapping.conftest import observed_sessions
from tests.support.helpers import executed, node, opened, refused

NUMBERS = itertools.count()
KEYS = {
    "text": (sa.Text(), str),
    "uuid": (sa.Uuid(), lambda number: UUID(int=number)),
    "inet": (pg.INET(), "10.0.0.{}/32".format),
    "enum": (sa.Enum(*map(str, range(40)), name="small_number"), str),
    "custom type": (sa.PickleType(), str),
}


@pytest.fixture(scope="module")
def storage(url):
    with opened(url, session_class=observed_sessions()) as made:
        yield made


@pytest.mark.parametrize("kind", KEYS)
def test_put_many_batches_reads_inserts_and_updates(uow, kind):
    column_type, make_key = KEYS[kind]

    class Base(orm.DeclarativeBase):
        pass

    class Reading(Base):
        __tablename__ = f"readings_{next(NUMBERS)}"
        id = orm.mapped_column(sa.Integer, primary_key=True)
        key = orm.mapped_column(column_type, unique=True)
        body = orm.mapped_column(MutableDict.as_mutable(pg.JSONB()))
        changes = orm.mapped_column(sa.Integer, default=0, onupdate=sa.literal_column("changes") + 1)

    Base.metadata.create_all(uow.session.connection())
    readings = uow.repository(Reading)
    for count in (20, 40):
        given = [Reading(key=make_key(number), body={"n": number + count}) for number in range(count)]
        with executed() as statements:
            readings.put_many(given, by=[Reading.key])
        assert len(statements) <= 10, statements
        assert {read.id: read.body for read in readings.list()} == {put.id: put.body for put in given}
    assert [put.changes for put in given] == [1] * 20 + [0] * 20
    with refused("entities"):
        readings.put_many([Reading(key=make_key(1)), Reading(key=make_key(1))], by=[Reading.key])


def test_put_many_of_new_or_unchanged_nodes_takes_few_statements(uow):
    for _ in range(2):
        with executed() as statements:
            uow.nodes.put_many([node(str(number)) for number in range(50)])
        assert len(statements) <= 5, statements
