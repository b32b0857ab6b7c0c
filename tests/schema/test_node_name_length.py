"""Tests for the revision that widens the node name columns without scanning rows, and for its downgrade."""

import pytest

from mesh_storage import ConflictError, MeshStorage, Message, Node, schema
from tests.support.schema_helpers import execute, rows

pytestmark = pytest.mark.heavy


HOST = f"ip-10-0-0-1.{'x' * 230}.internal"
FILES = "SELECT oid::regclass::text, relfilenode FROM pg_class WHERE relname ~ '^mesh_(messages|node_state)' ORDER BY 1"
CHECKS = """
    SELECT convalidated FROM pg_constraint WHERE conname IN (
        'mesh_messages_from_node_check', 'mesh_messages_to_node_check', 'mesh_node_state_node_id_check'
    )
"""


def test_widening_node_name_columns_needs_no_table_rewrite(url: str) -> None:
    schema.upgrade(url, "0022")
    before = rows(url, FILES)
    assert len(before) > 6
    schema.upgrade(url, "0023")
    assert rows(url, CHECKS) == [(False,)] * 3
    schema.upgrade(url)
    assert rows(url, CHECKS) == [(True,)] * 3
    assert rows(url, FILES) == before


def test_upgrade_reports_view_that_blocks_widening_node_name_column(url: str) -> None:
    schema.upgrade(url, "0022")
    execute(url, "CREATE VIEW traffic AS SELECT to_node, count(*) FROM mesh_messages GROUP BY 1")
    with pytest.raises(ConflictError, match=r"to_node cannot be changed because of .* view traffic"):
        schema.upgrade(url)
    execute(url, "DROP VIEW traffic")
    schema.upgrade(url)
    execute(url, "CREATE VIEW traffic AS SELECT to_node FROM mesh_messages")
    schema.downgrade("0022", url)
    schema.upgrade(url)


def test_legacy_policies_survive_widening_and_narrowing_node_name_columns(legacy_url: str) -> None:
    execute(
        legacy_url,
        "CREATE POLICY own ON mesh_messages USING (from_node = 'a')",
        "COMMENT ON POLICY own ON mesh_messages IS 'its own'",
    )
    policies = "SELECT polname, pg_get_expr(polqual, polrelid), obj_description(oid, 'pg_policy') FROM pg_policy"
    before = rows(legacy_url, policies)
    schema.upgrade(legacy_url)
    assert rows(legacy_url, policies) == before
    execute(legacy_url, "CREATE VIEW traffic AS SELECT to_node FROM mesh_messages")
    with pytest.raises(ConflictError, match="view traffic"):
        schema.downgrade("base", legacy_url, discard=True)
    execute(legacy_url, "DROP VIEW traffic")
    schema.downgrade("base", legacy_url, discard=True)
    assert rows(legacy_url, policies) == before
    execute(legacy_url, "CREATE VIEW traffic AS SELECT to_node FROM mesh_messages")
    schema.upgrade(legacy_url, "0022")
    schema.downgrade("base", legacy_url, discard=True)


def test_downgrade_reports_long_node_names_and_deletes_them_with_discard(url: str) -> None:
    schema.upgrade(url)
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        uow.nodes.add(Node(name=HOST, ip_address="10.0.0.1"))
        uow.node_states.put_many({HOST: 1, "short": 2})
        for number in (1, 2):
            uow.messages.send(Message(id=f"to {number}", from_node="a", to_node=HOST, content=b""), key="k")
        uow.messages.send(Message(id="from", from_node=HOST, to_node="a", content=b""))
        uow.messages.send(Message(id="kept", from_node="a", to_node="a", content=b""), receivers=["a", HOST])
        assert [each.message.id for each in uow.messages.claim(HOST, limit=9)] == ["to 1", "kept"]
        assert [state and state.state for _, state in uow.nodes.with_state()] == [1]
        assert uow.messages.count(to_node=HOST) == 2
    with pytest.raises(
        ConflictError, match=r"names of more than 64 characters \(3\), deliveries .* \(3\), node states .* \(1\)"
    ):
        schema.downgrade("0022", url)
    schema.downgrade("0022", url, discard=True)
    schema.upgrade(url)
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        assert [message.id for message in uow.messages.stream()] == ["kept"]
        assert [state.node_id for state in uow.node_states.stream()] == ["short"]
        uow.messages.send(Message(id="to 3", from_node="a", to_node=HOST, content=b""), key="k")
        assert [each.message.id for each in uow.messages.claim(HOST)] == ["to 3"]
