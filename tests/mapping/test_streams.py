"""A stream yields each row once, whatever the loop does to the sort keys."""

from contextlib import nullcontext
from datetime import UTC, datetime
from decimal import Decimal
from itertools import islice, product
from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, mapped_column

from mesh_storage import Node
from tests.schema.alembic_environment import engine_of
from tests.support.helpers import message

NAMES = [*"gfedcba"]


@pytest.fixture(params=["direct", "unit of work"])
def source(request, storage):
    storage.nodes.add_many(Node(name=name, ip_address="10.0.0.1", port=5000 + n) for n, name in enumerate(NAMES))
    with nullcontext(storage) if request.param == "direct" else storage.begin() as opened:
        yield opened


@pytest.mark.parametrize(("order", "expected"), [("port", NAMES), (Node.port.desc(), NAMES[::-1])])
@pytest.mark.parametrize("step", [100, -100])
@pytest.mark.parametrize("moves_all", [False, True])
def test_stream_keeps_its_order_while_the_loop_moves_rows(source, order, expected, step, moves_all):
    names = []
    for node in islice(source.nodes.stream(order_by=order, batch_size=2), 20):
        names.append(node.name)
        source.nodes.update_many(sa.true() if moves_all else Node.id == node.id, values={"port": Node.port + step})
    assert names == expected


def test_stream_by_name_yields_a_renamed_node_once(source):
    for node in islice(source.nodes.stream(order_by="name", load=[Node.state], batch_size=2), 20):
        node.name = f"z{node.name}"
        source.nodes.update(node)
    assert {node.name for node in source.nodes.list()} == {f"z{name}" for name in NAMES}


def test_stream_by_last_seen_yields_a_reporting_node_once(source):
    source.node_states.put_many({name: {} for name in NAMES})
    names = []
    for node in islice(source.nodes.stream(order_by="last_seen", batch_size=2), 20):
        names.append(node.name)
        source.node_states.put(node.id, {})
    assert sorted(names) == sorted(NAMES)


def test_stream_skips_rows_that_no_longer_match_and_reads_current_values(source):
    nodes = source.nodes.stream(status="pending", order_by="port", batch_size=2)
    assert [node.name for node in islice(nodes, 2)] == ["g", "f"]
    source.nodes.delete_many(Node.name == "e")
    source.nodes.update_many(Node.name == "d", values={"status": "STATUS_CONNECTED"})
    source.nodes.update_many(Node.name == "b", values={"port": 1})
    assert [(node.name, node.port) for node in nodes] == [("c", 5004), ("b", 1), ("a", 5006)]
    assert not [*source.nodes.stream(status="unknown", order_by="port")]


def test_stream_of_messages_follows_any_order(source):
    source.messages.store_many(message(name, content=name.encode()) for name in NAMES)
    assert [
        found.content.decode() for found in source.messages.stream(order_by=sa.desc("content"), batch_size=2)
    ] == NAMES


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (sa.Text, ['"', "\\", "NULL", "{a, b}", " "]),
        (sa.Uuid, [uuid4(), uuid4()]),
        (sa.Numeric, [Decimal("1.50"), Decimal(2)]),
        (sa.DateTime(timezone=True), [datetime(2020, 1, day, tzinfo=UTC) for day in (1, 2)]),
        (sa.LargeBinary, [b"\0", b"\\"]),
        (sa.ARRAY(sa.Integer, as_tuple=True), [(1,), (1, 2)]),
    ],
)
@pytest.mark.parametrize("width", [1, 2])
def test_stream_in_another_order_supports_any_primary_key(storage, url, kind, values, width):
    class Base(DeclarativeBase):
        pass

    class Cell(Base):
        __tablename__ = f"cells_{uuid4().hex}"
        x = mapped_column(kind, primary_key=True)
        y = mapped_column(sa.Integer, primary_key=width == 2)
        rank = mapped_column(sa.Integer)

    Base.metadata.create_all(engine_of(url))
    cells = storage.repository(Cell)
    added = cells.add_many(Cell(x=x, y=y, rank=-n) for n, (x, y) in enumerate(product(values, range(width))))
    assert [cell.rank for cell in cells.stream(order_by="rank", batch_size=3)] == [*range(1 - len(added), 1)]
