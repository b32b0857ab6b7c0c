"""A criterion that is written with `op()` selects the same rows as in a Session."""

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import INET

from mesh_storage import InvalidInputError, Message, Node
from tests.support.helpers import message

MATCHES = Node.name.op("~")("^gw")
CRITERIA = {
    "subnet": sa.cast(Node.ip_address, INET).op("<<")("10.0.1.0/24"),
    "pattern": MATCHES,
    "text search": sa.func.to_tsvector(Node.description).op("@@")(sa.func.to_tsquery("roof")),
    "containment": Node.labels.op("@>")({"site": "ams"}),
    "only alternative": sa.or_(MATCHES),
    "wrapped": sa.case((Node.port > 0, MATCHES), else_=sa.false()),
    "labeled": MATCHES.label("is_gateway"),
}


@pytest.fixture
def uow(opened):
    with opened.unit_of_work() as unit:
        unit.nodes.add(Node(name="gw-1", ip_address="10.0.1.1", description="roof antenna", labels={"site": "ams"}))
        unit.nodes.add(Node(name="edge-1", ip_address="10.0.2.1"))
        yield unit


@pytest.mark.parametrize("criterion", CRITERIA.values(), ids=CRITERIA)
def test_reads_and_writes_accept_a_custom_operator(uow, criterion):
    assert uow.session.scalars(sa.select(Node.name).where(criterion)).all() == ["gw-1"]
    for read in (uow.nodes.list, uow.nodes.page, uow.nodes.stream):
        assert [node.name for node in read(criterion)] == ["gw-1"]
    assert (uow.nodes.get(criterion).name, uow.nodes.count(criterion), uow.nodes.exists(criterion)) == ("gw-1", 1, True)
    assert uow.nodes.update_many(criterion, values={"port": 1}) == 1
    assert uow.nodes.delete_many(criterion) == 1
    assert [node.name for node in uow.nodes.list()] == ["edge-1"]


def test_messages_accept_a_custom_operator(uow):
    uow.messages.store_many([message(1), message(2)])
    assert [found.id for found in uow.messages.list(Message.id.op("~")("2$"))] == ["m-2"]


def test_operator_that_is_not_boolean_is_rejected(uow):
    with pytest.raises(InvalidInputError):
        uow.nodes.list(Node.port.op("&")(1))


@pytest.mark.filterwarnings("ignore:Type object .* does not include operator 'inv'")  # SQLAlchemy 2.1 prefers bool_op.
def test_custom_operator_can_be_negated(uow):
    assert [node.name for node in uow.nodes.list(~MATCHES)] == ["edge-1"]
