"""A session's bulk writes store a node's labels under either of their names."""

import asyncio

import pytest
from sqlalchemy import bindparam, insert, inspect, select, update
from sqlalchemy.orm import Session

from mesh_storage import Node
from mesh_storage.aio import AsyncMeshStorage
from tests.schema.alembic_environment import engine_of

LABELS = {"site": "ams"}
PLAIN = {"name": "new", "ip_address": "10.0.0.2"}
ROW = PLAIN | {"labels": LABELS}


def changed(node, key="labels"):
    return {"id": node.id, "row_version": node.row_version, key: LABELS}


def save_changed(session, node):
    node.labels.update(LABELS)
    session.bulk_save_objects([node])


ROWS = {
    "insert": lambda session, _: session.execute(insert(Node), [PLAIN | {"name": "first"}, ROW]),
    "insert one": lambda session, _: session.execute(insert(Node), ROW),
    "returning": lambda session, _: session.scalars(insert(Node).returning(Node), (ROW,)),
    "from_statement": lambda session, _: session.execute(
        select(Node).from_statement(insert(Node).returning(Node)), [ROW | {"node_name": "new"}]
    ),
    "update": lambda session, node: session.execute(update(Node), [changed(node)]),
    "update where": lambda session, node: session.execute(update(Node).filter_by(id=node.id), {"labels": LABELS}),
    "insert mappings": lambda session, _: session.bulk_insert_mappings(Node, iter([ROW])),
    "update mappings": lambda session, node: session.bulk_update_mappings(inspect(Node), [changed(node)]),
}
STORED = {
    "insert values": lambda session, _: session.execute(insert(Node).values(**ROW)),
    "insert many values": lambda session, _: session.execute(insert(Node).values([ROW])),
    "values and rows": lambda session, _: session.execute(insert(Node).values(labels=LABELS), [PLAIN]),
    "parameter": lambda session, _: session.execute(insert(Node).values(labels=bindparam("labels")), [ROW]),
    "update values": lambda session, _: session.execute(update(Node).values(labels=LABELS)),
    "query": lambda session, _: session.query(Node).update({"labels": LABELS}),
    "insert mappings": lambda session, _: session.bulk_insert_mappings(Node, iter([PLAIN | {"mesh_labels": LABELS}])),
    "update mappings": lambda session, node: session.bulk_update_mappings(Node, iter([changed(node, "mesh_labels")])),
    "new objects": lambda session, _: session.bulk_save_objects([Node(**ROW)]),
    "changed objects": save_changed,
}


@pytest.fixture
def node(storage):
    return storage.nodes.add(Node(name="old", ip_address="10.0.0.1"))


@pytest.mark.parametrize("form", ROWS)
def test_bulk_rows_store_their_labels(storage, node, form):
    with storage.begin() as uow:
        ROWS[form](uow.session, node)
    assert storage.nodes.count(selector=LABELS) == 1


def test_bulk_update_shows_the_labels_in_a_held_node(storage, node):
    with storage.begin() as uow:
        held = uow.nodes.get(node.id)
        uow.session.execute(update(Node), [changed(node)])
        assert held.labels == LABELS


@pytest.mark.parametrize("form", STORED)
def test_other_bulk_writes_store_labels(storage, node, form):
    with storage.begin() as uow:
        STORED[form](uow.session, node)
    assert storage.nodes.count(selector=LABELS) == 1


@pytest.mark.parametrize("form", sorted(ROWS.keys() - {"update where", "from_statement"}))
def test_bulk_rows_of_a_plain_session_store_their_labels(storage, mesh_storage_url, node, form):
    with Session(engine_of(mesh_storage_url)) as session, session.begin():
        ROWS[form](session, node)
    assert storage.nodes.count(selector=LABELS) == 1


def test_async_session_stores_the_labels_of_bulk_rows(mesh_storage_url):
    async def write():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage, storage.begin() as uow:
            await uow.session.execute(insert(Node), [ROW])
            return await uow.nodes.count(selector=LABELS)

    assert asyncio.run(write()) == 1
