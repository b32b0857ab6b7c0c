"""Fixtures for using the library's models as ordinary SQLAlchemy models, in the sync and async APIs."""

from collections.abc import Iterator
from datetime import datetime
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, ForeignKey, MetaData, event
from sqlalchemy.engine import ExecutionContext
from sqlalchemy.orm import Mapped, backref, mapped_column, relationship

from mesh_storage import Mesh, MeshStorage, Message, Node, Route, UnitOfWork
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import table_of
from tests.support.both_apis import opener


class Service(Base):
    """The base class of the application models, with a separate `MetaData` that other tests do not use."""

    __abstract__ = True

    metadata = MetaData()

    text: Mapped[str]


class Alert(Service):
    """An application model that refers to a node and has a custom constructor."""

    __tablename__ = "alerts"

    id: Mapped[int] = mapped_column(primary_key=True)
    until: Mapped[datetime | None]
    node_id: Mapped[str] = mapped_column(ForeignKey(table_of(Node).c.node_id, ondelete="CASCADE"))
    node: Mapped[Node] = relationship(backref=backref("alerts", lazy="raise_on_sql", passive_deletes="all"))

    def __init__(self, **values: Any) -> None:
        super().__init__(**{"text": "down", **values})


class Gateway(Node):
    """An application subclass of `Node` that shares the `nodes` table."""


@pytest.fixture(params=["sync", "asyncio"])
def storage(request: pytest.FixtureRequest, mesh_storage_url: str) -> Iterator[MeshStorage]:
    """Yield a sync or async storage whose database also contains the application table."""
    with MeshStorage.open(mesh_storage_url) as deploying, deploying.begin() as uow:
        Service.metadata.create_all(uow.session.connection())
    with opener(request.param) as opens, opens(mesh_storage_url) as opened:
        yield opened


@pytest.fixture
def uow(storage: MeshStorage) -> Iterator[UnitOfWork]:
    with storage.unit_of_work() as unit:
        yield unit


@pytest.fixture
def statements() -> Iterator[list[str]]:
    """Yield a list that receives the first three words of each statement that a session sends."""
    sent: list[str] = []

    def note(
        _connection: Connection,
        _cursor: object,
        statement: str,
        _parameters: object,
        context: ExecutionContext,
        _many: bool,
    ) -> None:
        if context.compiled is not None:  # Repository statements are plain SQL strings, so they have no compiled form.
            sent.append(" ".join(statement.split()[:3]))

    event.listen(Engine, "before_cursor_execute", note)
    yield sent
    event.remove(Engine, "before_cursor_execute", note)


def node(name: str = "node-a", **values: Any) -> Node:
    return Node(**{"name": name, "ip_address": "10.0.0.1", **values})


def message() -> Message:
    return Message(id="m", from_node="a", to_node="b", content=b"x", timestamp=5)


def store_one_of_each(uow: UnitOfWork) -> list[Any]:
    """Store objects of every library model, and return the results of the write calls."""
    nodes = uow.nodes.add_many([node("a"), node("b")])
    return [
        uow.nodes.add(node("c")),
        *nodes,
        uow.nodes.add(Gateway(name="gateway", ip_address="10.0.0.2")),
        uow.meshes.update(uow.meshes.get(uow.meshes.add(Mesh(name="main")).id)),
        uow.routes.add(Route(source_node_id=nodes[0].id, target_node_id=nodes[1].id)),
        uow.messages.store(message()),
        uow.state.put("k", b"v"),
        uow.node_states.put("n", {}),
        *uow.node_states.put_many({"m": {}}),
        uow.node_states.merge("o", {}),
        uow.consensus_log.append(1, 1, {}),
        uow.routing_table.put("d", {}),
        uow.runtime_config.put("k", 1),
    ]
