"""The jobs that read or write one object in a unit of work. A `_plain` function is the Session's side."""

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from sqlalchemy import delete, exists, func, select
from sqlalchemy.orm import Session

from benchmarks.jobs.job import Clients, Job, run_within
from benchmarks.jobs.models import LINES_PER_ORDER, Account, Document, Item, Line, Order, build, format_node_id
from benchmarks.jobs.steps import edit, flush_new
from mesh_storage import MeshStorage, Node, NodeState, UnitOfWork


def _do_nothing(_opened: object, _number: int) -> None:
    pass


def _get_node(uow: UnitOfWork, number: int) -> str:
    node = uow.nodes.get(format_node_id(number))
    assert node is not None
    return node.id


def _get_node_plain(session: Session, number: int) -> str:
    node = session.get(Node, format_node_id(number))
    assert node is not None
    return node.id


def _edit_node(uow: UnitOfWork, number: int) -> int:
    return edit(uow.nodes.get(format_node_id(number)))


def _edit_node_plain(session: Session, number: int) -> int:
    return edit(session.get(Node, format_node_id(number)))


def _edit_document(uow: UnitOfWork, number: int) -> int:
    return edit(uow.repository(Document).get(number))


def _edit_document_plain(session: Session, number: int) -> int:
    return edit(session.get(Document, number))


def _edit_account_in_run(storage: MeshStorage, number: int) -> int:
    return storage.run(lambda uow: edit(uow.repository(Account).get(number)))


def _edit_account_plain(session: Session, number: int) -> int:
    return edit(session.get(Account, number))


def _edit_item(session: Session, number: int) -> int:
    return edit(session.get(Item, number))


def _count(uow: UnitOfWork, number: int) -> tuple[int, bool]:
    count = uow.nodes.count(Node.port > number)
    is_found = uow.nodes.exists(Node.name == f"n{number}")
    return count, is_found


def _count_plain(session: Session, number: int) -> tuple[int | None, bool | None]:
    count = session.scalar(select(func.count()).where(Node.port > number))
    is_found = session.scalar(select(exists().where(Node.name == f"n{number}")))
    return count, is_found


def _build_order(number: int) -> Order:
    return Order(name=f"n{number}", lines=build(Line, LINES_PER_ORDER, start=number * LINES_PER_ORDER))


def _add_order(uow: UnitOfWork, number: int) -> list[int]:
    return [uow.repository(Order).add(_build_order(number)).id]


def _add_order_plain(session: Session, number: int) -> list[int]:
    return flush_new(session, [_build_order(number)])


def _delete_node(uow: UnitOfWork, number: int) -> None:
    uow.nodes.delete(format_node_id(number))


def _delete_node_plain(session: Session, number: int) -> None:
    session.delete(session.get(Node, format_node_id(number)))
    # The library also deletes the state that is stored under the node's id or name.
    session.execute(delete(NodeState).where(NodeState.node_id.in_([format_node_id(number), f"n{number}"])))


def list_jobs(clients: Clients) -> Iterator[Job]:
    yield replace(clients.pair("empty unit of work", _do_nothing, _do_nothing, calls=500), is_in_mean=False)
    yield clients.pair("get", _get_node, _get_node_plain, calls=40, nodes=100)
    yield clients.pair("get, edit node", _edit_node, _edit_node_plain, calls=40, nodes=100)
    yield clients.pair("get, edit JSON", _edit_document, _edit_document_plain, calls=40, documents=100)
    yield Job(
        "run: get, edit versioned",
        partial(_edit_account_in_run, clients.storage),
        run_within(clients.sessions.begin, _edit_account_plain),
        calls=40,
        rows={"accounts": 100},
    )
    yield clients.pair_sessions("get, edit", _edit_item, calls=40, items=100)
    yield clients.pair("count, exists", _count, _count_plain, calls=40, nodes=50)
    yield clients.pair("add with 20 children", _add_order, _add_order_plain, calls=10)
    yield clients.pair("delete node", _delete_node, _delete_node_plain, calls=20, nodes=100)
