"""Autovacuum cannot spoil the plan of foreign key checks while the first fleet is loaded."""

import pytest
from sqlalchemy import text

from mesh_storage import Node
from tests.support import sync_api

mesh_storage = sync_api.mesh_storage

MANY_NODES = 1000


def build_nodes(prefix):
    return [Node(name=f"{prefix}-{number}", ip_address="10.0.0.1") for number in range(MANY_NODES)]


@pytest.mark.one_server
@pytest.mark.parametrize("method", ["add_many", "put_many"])
def test_foreign_key_check_looks_up_the_id_despite_autovacuum(storage, raw, method):
    with storage.begin() as uow:
        getattr(uow.nodes, method)(build_nodes("a"))
        raw.execute("ANALYZE nodes")  # This counts the new pages, but not their uncommitted rows.
        plan = uow.session.scalars(text("EXPLAIN SELECT FROM ONLY nodes WHERE node_id = 'x' FOR KEY SHARE")).all()
    assert "nodes_node_id_hash_idx" in "".join(plan)


def test_first_loads_do_not_block_each_other(storage):
    with storage.begin() as first, storage.begin() as second:
        first.nodes.add_many(build_nodes("a"))
        second.nodes.add_many(build_nodes("b"))
    assert storage.nodes.count() == 2 * MANY_NODES
