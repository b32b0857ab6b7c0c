"""A float in a NUMERIC column is stored and compared with the digits that Python prints."""

from decimal import Decimal
from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, mapped_column

from mesh_storage import Node, Route
from tests.schema.alembic_environment import engine_of

pytestmark = pytest.mark.parametrize("number", [12.3, 0.1 + 0.2, 1e-7, 1e23])


@pytest.fixture(scope="module")
def reading(url):
    class Base(DeclarativeBase):
        pass

    class Reading(Base):
        __tablename__ = f"readings_{uuid4().hex}"
        id = mapped_column(sa.Text, primary_key=True)
        latency_ms = mapped_column(sa.Numeric)

    Base.metadata.create_all(engine_of(url))
    return Reading


@pytest.mark.parametrize("is_library_model", [True, False])
def test_every_write_stores_the_shortest_digits(storage, reading, number, is_library_model):
    source, target = storage.nodes.add_many(Node(name=name, ip_address="10.0.0.1") for name in "ab")
    model = Route if is_library_model else reading
    repository = storage.repository(model)
    repository.delete_many(sa.true())

    def build(value):
        given = {"source_node_id": source.id, "target_node_id": target.id} if is_library_model else {"id": uuid4().hex}
        return model(**given, latency_ms=value)

    repository.update_many(model.id == repository.add(build(0)).id, values={"latency_ms": number})
    repository.add(build(number))
    repository.put(build(number))
    repository.add_many(build(number) for _ in range(200))
    repository.put_many(build(number) for _ in range(200))
    edited = repository.add(build(0))
    edited.latency_ms = number
    repository.update(edited)
    with storage.begin() as uow:
        uow.session.add(build(number))

    assert [row.latency_ms for row in repository.list()] == [Decimal(repr(number))] * 405
    column = model.latency_ms
    assert repository.count(column == number, column.in_([number, 1]), column.between(number, number)) == 405
