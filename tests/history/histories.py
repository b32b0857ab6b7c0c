"""The histories of a database. Each history leaves statistics and empty tables, which the test then fills."""

from functools import partial

from tests.history.background import fill, list_tables
from tests.support.processes import eventually

_FORMER_SIZE = 1000
_SKEWED_SIZE = 300
TINY = 4


def delete_rows(admin, keep=0):
    for table in list_tables(admin):
        admin.execute(f"DELETE FROM {table} WHERE ctid <> ALL (ARRAY(SELECT ctid FROM {table} LIMIT {keep}))")
    # The triggers have logged those deletions.
    admin.execute(f"DELETE FROM mesh_changes WHERE ctid <> ALL (ARRAY(SELECT ctid FROM mesh_changes LIMIT {keep}))")
    # Scans count the deleted rows while an older transaction runs, even one of another test in another database.
    (now,) = admin.execute("SELECT pg_current_xact_id()::text").fetchone()
    are_dead = "SELECT pg_snapshot_xmin(pg_current_snapshot()) > %s::xid8"
    assert eventually(lambda: admin.execute(are_dead, [now]).fetchone() == (True,))


def truncate(admin):
    """Reset the row counts to "unknown", so that the planner derives them from the pages. Column statistics stay."""
    admin.execute(f"TRUNCATE {', '.join(list_tables(admin))}")


def drain(admin, *, keep):
    fill(admin, _FORMER_SIZE)
    delete_rows(admin, keep)
    admin.execute(f"VACUUM (ANALYZE, TRUNCATE false) {', '.join(list_tables(admin))}")
    delete_rows(admin)


def analyze(admin):
    admin.execute(f"ANALYZE {', '.join(list_tables(admin))}")


def skew(admin, *, sql):
    fill(admin, _SKEWED_SIZE)
    admin.execute(sql)
    analyze(admin)
    truncate(admin)


_ONE_RECEIVER = """
    DELETE FROM mesh_deliveries WHERE receiver <> 'busy';
    DELETE FROM mesh_delivery_lanes WHERE receiver <> 'keyed';
    DELETE FROM mesh_outcomes WHERE receiver <> 'done';
    DELETE FROM mesh_messages WHERE from_node <> 'api' OR to_node <> 'busy';
    DELETE FROM nodes WHERE status <> 'STATUS_ACTIVE';
    DELETE FROM mesh WHERE mesh_name <> 'mesh-00001';
    UPDATE routes SET target_node_id = 'node_' || repeat('0', 26);
    DELETE FROM mesh_consensus_entries WHERE group_name <> 'long';
    DELETE FROM mesh_consensus_state WHERE group_name <> 'long';
    DELETE FROM mesh_consensus_groups WHERE group_name <> 'long';
    DELETE FROM mesh_changes WHERE xid > (SELECT min(xid) FROM mesh_changes)
"""
_ONE_BROADCAST = """
    DELETE FROM mesh_deliveries WHERE message_id <> 'broadcast';
    DELETE FROM mesh_delivery_lanes WHERE key <> 'key';
    DELETE FROM mesh_outcomes WHERE message_id <> 'broadcast';
    DELETE FROM mesh_messages WHERE id <> 'broadcast';
    UPDATE routes SET source_node_id = 'node_' || repeat('0', 26)
"""

HISTORIES = {
    "never_analyzed": truncate,
    "empty_with_pages": partial(drain, keep=0),
    "one_row_left": partial(drain, keep=1),
    "three_rows_left": partial(drain, keep=3),
    "one_receiver": partial(skew, sql=_ONE_RECEIVER),
    "one_broadcast": partial(skew, sql=_ONE_BROADCAST),
    # `open_database` completes these two, because they need the storage or the final rows.
    "prepared_while_small": truncate,
    "accurate": truncate,
}
