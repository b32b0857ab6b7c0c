"""Objects that set the same attributes are added column by column, with the same results as in a Session."""

import itertools

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.postgresql import JSONB

from tests.support.helpers import refused

NUMBERS = itertools.count()


def create_model(uow, default):
    class Base(orm.DeclarativeBase):
        pass

    counter = itertools.count()

    class Sample(Base):
        __tablename__ = f"samples_{next(NUMBERS)}"
        id = orm.mapped_column(sa.Integer, primary_key=True)
        name = orm.mapped_column(sa.String(3))
        first = orm.mapped_column(sa.Integer, default=lambda: next(counter))
        second = orm.mapped_column(sa.Integer, default=lambda: next(counter))
        body = orm.mapped_column(JSONB(none_as_null=True), default=default)
        state = orm.mapped_column(sa.Text, server_default="new")

    uow.session.execute(sa.schema.CreateTable(Sample.__table__))
    return Sample


@pytest.mark.parametrize("default", [dict, lambda: None])
def test_batch_stores_the_same_rows_as_a_session(uow, default):
    ours, theirs = create_model(uow, default), create_model(uow, default)
    added = uow.repository(ours).add_many(ours(name=str(number)) for number in range(20))
    uow.session.add_all(theirs(name=str(number)) for number in range(20))
    stored, expected = (
        uow.session.execute(sa.select(model.__table__, model.body.is_(None)).order_by(model.id)).all()
        for model in (ours, theirs)
    )
    assert stored == expected
    assert [(sample.id, sample.name, sample.first, sample.second, sample.body, sample.state) for sample in added] == [
        row[:-1] for row in expected
    ]


def test_batch_can_be_added_and_edited_after_an_error_and_a_rollback(uow):
    model = create_model(uow, dict)
    samples, batch = uow.repository(model), [model(name=str(number)) for number in range(20)]
    with refused("Sample.name"):
        samples.add_many([*batch, model(name="too long")])
    with pytest.raises(ZeroDivisionError), uow.savepoint():
        _ = len(samples.add_many(batch)) / 0
    assert all(sample.id is None and sa.inspect(sample).transient for sample in batch)
    first, *_ = samples.add_many(batch)
    first.body["edited"] = True
    samples.update(first)
    assert samples.get(first.id).body == {"edited": True}
