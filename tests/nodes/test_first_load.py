"""Autovacuum cannot spoil the plan of foreign key checks while the first fleet is loaded."""

import pytest
from sqlalchemy import text

from mesh_storage import Node
from mesh_storage.nodes.first_load import MANY_NODES
from tests.support import sync_api

mesh_storage = sync_api.mesh_storage


def build_nodes(prefix):
    return [Node(name=f"{prefix}-{number}", ip_address="10.0.0.1") for number in range(MANY_NODES)]


@pytest.mark.one_server
@pytest.mark.parametrize("method", ["add_many", "put_many"])
def test_foreign_key_check_uses_the_primary_key_despite_autovacuum(storage, raw, method):
    with storage.begin() as uow:
        getattr(uow.nodes, method)(build_nodes("a"))
        raw.execute("ANALYZE (SKIP_LOCKED) nodes")  # Autovacuum also skips a locked table.
        plan = uow.session.scalars(text("EXPLAIN SELECT FROM ONLY nodes WHERE node_id = 'x' FOR KEY SHARE")).all()
    assert "nodes_pkey" in "".join(plan)


def test_first_loads_do_not_block_each_other(storage):
    with storage.begin() as first, storage.begin() as second:
        first.nodes.add_many(build_nodes("a"))
        second.nodes.add_many(build_nodes("b"))
    assert storage.nodes.count() == 2 * MANY_NODES


@pytest.mark.one_server
def test_first_load_needs_no_privilege_on_plpgsql(storage, raw):
    raw.execute("REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
    try:
        with storage.begin() as uow:
            assert not uow.session.scalar(text("SELECT has_language_privilege('plpgsql', 'USAGE')"))
            uow.nodes.add_many(build_nodes("a"))
    finally:
        raw.execute("GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC")  # Later tests may reuse the database.
    assert storage.nodes.count() == MANY_NODES
