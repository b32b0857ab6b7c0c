"""The jobs that read or write many rows in one unit of work. A `_plain` function is the Session's side."""

from collections.abc import Iterator
from functools import partial
from typing import Any, cast

import factory.alchemy
from sqlalchemy import CursorResult, delete, select
from sqlalchemy.orm import Session, selectinload

from benchmarks.jobs.job import Clients, Job
from benchmarks.jobs.models import NAMES, Account, Base, Document, Item, Order, build
from benchmarks.jobs.steps import add_in_savepoints, edit, flush_new, select_all, upsert
from mesh_storage import Node, UnitOfWork
from mesh_storage.testing import NodeFactory


class _PlainNodeFactory(factory.alchemy.SQLAlchemyModelFactory):
    class Meta:
        model = Node
        sqlalchemy_session_persistence = "flush"


def _select_documents(session: Session, _number: int) -> int:
    return len(select_all(session, Document))


def _list_orders(uow: UnitOfWork, _number: int) -> int:
    orders = uow.repository(Order).list(load=[Order.lines])
    return sum(len(order.lines) for order in orders)


def _list_orders_plain(session: Session, _number: int) -> int:
    orders = session.scalars(select(Order).options(selectinload(Order.lines)).order_by(Order.id)).all()
    return sum(len(order.lines) for order in orders)


def _stream(uow: UnitOfWork, _number: int) -> int:
    return sum(item.id for item in uow.repository(Item).stream())


def _stream_plain(session: Session, _number: int) -> int:
    return sum(item.id for item in session.scalars(select(Item).execution_options(yield_per=1000)))


def _edit_all(model: type[Any], uow: UnitOfWork, _number: int) -> int:
    return edit(*uow.repository(model).list())


def _edit_all_plain(model: type[Any], session: Session, _number: int) -> int:
    return edit(*select_all(session, model))


def _add_many(model: type[Base], uow: UnitOfWork, _number: int) -> list[int]:
    return [entity.id for entity in uow.repository(model).add_many(build(model, 1000))]


def _add_many_plain(model: type[Base], session: Session, _number: int) -> list[int]:
    return flush_new(session, build(model, 1000))


def _put_many(uow: UnitOfWork, _number: int) -> int:
    return len(uow.repository(Item).put_many(build(Item, 1000), by=[Item.name]))


def _put_many_plain(session: Session, _number: int) -> int:
    return len(upsert(session, build(Item, 1000)))


def _add_each(uow: UnitOfWork, _number: int) -> None:
    add_in_savepoints(uow.savepoint, uow.repository(Item).add, 200)


def _add_each_plain(session: Session, _number: int) -> None:
    add_in_savepoints(session.begin_nested, session.add, 200)


def _delete_each(uow: UnitOfWork, _number: int) -> None:
    for item in uow.repository(Item).list():
        uow.repository(Item).delete(item)


def _delete_each_plain(session: Session, _number: int) -> None:
    for item in select_all(session, Item):
        session.delete(item)
        session.flush()


def _delete_many(uow: UnitOfWork, _number: int) -> int:
    return uow.nodes.delete_many(Node.port > 1)


def _delete_many_plain(session: Session, _number: int) -> int:
    result = session.execute(delete(Node).where(Node.port > 1))
    return cast("CursorResult[Any]", result).rowcount


def _describe_nodes() -> dict[str, Any]:
    names = factory.Iterator(NAMES)  # type: ignore[attr-defined]
    return {"name": names, "ip_address": "10.0.0.1", "port": 22}


def _create_nodes(uow: UnitOfWork, _number: int) -> int:
    return len(NodeFactory.create_batch(200, uow=uow, **_describe_nodes()))


def _create_nodes_plain(session: Session, _number: int) -> int:
    _PlainNodeFactory._meta.sqlalchemy_session = session
    return len(_PlainNodeFactory.create_batch(200, **_describe_nodes()))  # type: ignore[attr-defined]


def _define_edit(clients: Clients, model: type[Any], count: int) -> Job:
    table = model.__tablename__
    name = f"edit {count:,} {table}"
    return clients.pair(name, partial(_edit_all, model), partial(_edit_all_plain, model), **{table: count})


def _define_add_many(clients: Clients, model: type[Base]) -> Job:
    name = f"add_many 1,000 {model.__tablename__}"
    return clients.pair(name, partial(_add_many, model), partial(_add_many_plain, model))


def list_jobs(clients: Clients) -> Iterator[Job]:
    yield clients.pair_sessions("select 2,000 JSON", _select_documents, documents=2000)
    yield clients.pair("list 100 with 2,000 children", _list_orders, _list_orders_plain, orders=100, lines=2000)
    yield clients.pair("stream 100,000 items", _stream, _stream_plain, items=100_000)
    yield _define_edit(clients, Node, 1000)
    yield _define_edit(clients, Node, 10_000)
    yield _define_edit(clients, Account, 1000)
    yield _define_edit(clients, Document, 1000)
    yield _define_add_many(clients, Item)
    yield _define_add_many(clients, Document)
    yield clients.pair("put_many 1,000 items", _put_many, _put_many_plain, items=500)
    yield clients.pair("200 savepoints, 20 fail", _add_each, _add_each_plain, items=20)
    yield clients.pair("delete 1,000 items, flushing each", _delete_each, _delete_each_plain, items=1000)
    yield clients.pair("delete_many 1,000 nodes", _delete_many, _delete_many_plain, nodes=1000)
    yield clients.pair("factory: create_batch 200 nodes", _create_nodes, _create_nodes_plain)
