"""Tests of adding nodes in bulk and of reading nodes together with their state."""

from datetime import datetime, timedelta, timezone

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sqlalchemy import func, select

from mesh_storage import InvalidInputError, MeshStorage, MeshStorageError, Node, Route, UnitOfWork
from mesh_storage.models.base import new_id
from mesh_storage.testing import NodeFactory
from tests.support import reusable_database, sync_api
from tests.support.helpers import columns_of, ids, node, refused

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow

NORTH = new_id("region")


def test_add_many_returns_nodes_in_input_order(uow: UnitOfWork) -> None:
    nodes = NodeFactory.build_batch(3)
    assert uow.nodes.add_many(iter(nodes)) == nodes
    assert uow.nodes.add_many([]) == []
    assert sorted(ids(nodes)) == ids(uow.nodes.stream())
    assert len({(node.created, node.updated) for node in nodes}) == 1


@given(texts=st.lists(st.none() | st.text(st.characters(min_codepoint=1, exclude_categories=["Cs"])), max_size=9))
@example(["\\N", "\\.", "\\", "a\tb\nc\rd", "", None, "\x0b\x7f\u2028🕸", "\x1f\x1e"])
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
def test_add_many_stores_special_characters_unchanged(uow: UnitOfWork, texts: list[str | None]) -> None:
    added = uow.nodes.add_many([NodeFactory.build(description=text) for text in texts])
    assert [uow.nodes.get(node.id).description for node in added] == [text or "" for text in texts]


def test_add_many_applies_defaults_separately_for_each_node(storage: MeshStorage) -> None:
    own_id, then = new_id("node"), datetime(2020, 2, 20, tzinfo=timezone(timedelta(hours=2)))
    with storage.begin() as uow:
        new = uow.nodes.add_many(
            [
                Node(name="a", ip_address="::1"),
                Node(name="b", ip_address="::1", id=own_id, created=then, port=1, region_id=NORTH, status=None),
                Node(name="c", ip_address="::1", updated=None, description=None, platform="os-9"),
            ]
        )
        now = uow.session.scalar(select(func.now()))
    assert new[1].id == own_id
    assert [(node.created, node.updated, node.port, node.region_id, node.platform, node.status) for node in new] == [
        (now, now, 8443, None, "linux-amd64", "STATUS_PENDING"),
        (then, now, 1, NORTH, "linux-amd64", "STATUS_PENDING"),
        (now, now, 8443, None, "os-9", "STATUS_PENDING"),
    ]
    assert [columns_of(storage.nodes.get(node.id)) for node in new] == [columns_of(node) for node in new]


def test_read_only_transaction_rejects_add_many_without_contacting_server(storage: MeshStorage) -> None:
    with storage.unit_of_work(read_only=True, isolation="repeatable read") as uow:
        with pytest.raises(InvalidInputError, match="read-only"):
            uow.nodes.add_many([NodeFactory.build()])
        storage.run(lambda other: NodeFactory.create(uow=other))
        # The count includes the new node, because this query is the first to take a snapshot.
        assert uow.nodes.count() == 1


@pytest.mark.parametrize("name", ["description", "platform", "public_key", "port", "region_id", "status", "ip_address"])
def test_node_update_stores_none_as_null_or_refuses_it(storage: MeshStorage, name: str) -> None:
    node = storage.nodes.add(NodeFactory.build(region_id=NORTH))
    setattr(node, name, None)
    if Node.__mapper__.columns[name].nullable:
        assert getattr(storage.nodes.update(node), name) is getattr(storage.nodes.get(node.id), name) is None
    else:
        with refused(f"Node.{name}"):
            storage.nodes.update(node)


def test_with_state_pairs_each_node_with_its_state_or_none(uow: UnitOfWork) -> None:
    nodes = NodeFactory.create_batch(5, uow=uow)
    states = {nodes[1].id: {"status": "active"}, nodes[3].id: None}
    uow.node_states.put_many({**states, "node-unknown": 1})
    for batch_size in (1, 2, 5, 1000):
        pairs = list(uow.nodes.with_state(batch_size=batch_size))
        assert ids(node for node, _ in pairs) == ids(nodes)
        assert {node.id: state.state for node, state in pairs if state is not None} == states
        assert all(state is None or state.node_id == node.id for node, state in pairs)


def test_add_stores_the_routes_of_a_node(uow: UnitOfWork) -> None:
    other = uow.nodes.add(Node(name="other", ip_address="10.0.0.2"))
    node = uow.nodes.add(Node(name="node", ip_address="10.0.0.1", routes_out=[Route(target_node_id=other.id)]))
    assert [(route.source_node_id, route.target_node_id) for route in uow.routes.list()] == [(node.id, other.id)]


def test_put_many_cannot_commit_nodes_matched_by_name_if_node_with_id_is_invalid(mesh_storage: MeshStorage) -> None:
    with mesh_storage.unit_of_work() as uow:
        with pytest.raises(InvalidInputError, match="port"):
            uow.repository(Node).put_many([node("valid"), node("invalid", id=new_id("node"), port="wrong")])
        with pytest.raises(MeshStorageError):
            uow.commit()
