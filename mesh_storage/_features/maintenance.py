"""The statements that delete expired rows and rows past their retention period, in limited batches."""

from dataclasses import dataclass
from datetime import timedelta

from mesh_storage._features.changes.cursor import COMPACTED_BY, IS_LOCAL, NEXT_XID
from mesh_storage._features.queue.sql.claim import DISTRIBUTED
from mesh_storage._postgres.statement import Statement
from mesh_storage.models import ConfigEntry, StateEntry
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import table_of

STEP = 5_000
"""The maximum number of rows of each kind that one transaction deletes, so that it does not block other work."""
CHANGES_KEPT = timedelta(hours=1)
"""The default retention period of change log entries."""


@dataclass(frozen=True, slots=True)
class Maintained:
    """The numbers of rows that `maintain` deleted."""

    expired: int = 0
    """The number of expired shared state entries, runtime configuration entries and deliveries deleted."""
    changes: int = 0
    """The number of change log entries deleted."""
    messages: int = 0
    """The number of messages deleted because of their age."""

    def __bool__(self) -> bool:
        return self != Maintained()

    def __add__(self, other: Maintained) -> Maintained:
        return Maintained(self.expired + other.expired, self.changes + other.changes, self.messages + other.messages)


def _build_expiry_sql(model: type[Base]) -> str:
    # Locked rows are skipped, because another process is updating or deleting them.
    table = table_of(model).name
    return f"""
        DELETE FROM {table} WHERE key = ANY(ARRAY(
            SELECT key FROM {table} WHERE expires_at <= (SELECT clock_timestamp())
            ORDER BY expires_at LIMIT :limit FOR UPDATE SKIP LOCKED
        )) RETURNING key
    """


# Change log entries are deleted in transaction ID order, oldest first. Deletion stops at the first transaction whose
# entries must be retained. Entries are deleted only for transactions that are older than every running transaction. The
# row in `mesh_changes_epoch` is locked first, so that only one process at a time deletes entries. Entries that a dump
# has brought from another server are of no use to any cursor, so their deletion invalidates none.
OUTDATED = Statement(
    f"""
    WITH states AS ({_build_expiry_sql(StateEntry)}), settings AS ({_build_expiry_sql(ConfigEntry)}),
    mine AS MATERIALIZED (SELECT id FROM mesh_changes_epoch FOR UPDATE SKIP LOCKED),
    oldest AS MATERIALIZED (
        SELECT xid, number, changed_at FROM mesh_changes
        WHERE xid < pg_snapshot_xmin(pg_current_snapshot())::text::bigint AND EXISTS (SELECT FROM mine)
        ORDER BY xid, number LIMIT :limit
    ),
    kept AS MATERIALIZED (
        SELECT xid FROM oldest WHERE changed_at > (SELECT clock_timestamp()) - :older_than ORDER BY xid LIMIT 1
    ),
    last AS MATERIALIZED (
        SELECT xid, number FROM oldest WHERE NOT EXISTS (SELECT FROM kept WHERE kept.xid <= oldest.xid)
        ORDER BY xid DESC, number DESC LIMIT 1
    ),
    last_copied AS MATERIALIZED (
        SELECT * FROM (
            SELECT xid, number FROM mesh_changes WHERE xid >= (SELECT {NEXT_XID}) AND EXISTS (SELECT FROM mine)
            ORDER BY xid, number LIMIT :limit
        ) AS ahead ORDER BY xid DESC, number DESC LIMIT 1
    ),
    gone AS (
        DELETE FROM mesh_changes
        WHERE (xid, number) <= ((SELECT xid FROM last), (SELECT number FROM last))
        RETURNING xid, {IS_LOCAL} AS is_local
    ),
    copied AS (
        DELETE FROM mesh_changes WHERE xid >= (SELECT {NEXT_XID}) AND NOT {IS_LOCAL} AND (xid, number) <= (
            (SELECT xid FROM last_copied), (SELECT number FROM last_copied)
        ) RETURNING xid
    ),
    compacted AS (
        UPDATE mesh_changes_epoch
        SET compacted = greatest(
            least(compacted, {COMPACTED_BY}), (SELECT max(xid) + 1 FROM gone WHERE is_local)
        )
        WHERE EXISTS (SELECT FROM gone WHERE is_local)
    )
    SELECT (SELECT count(*) FROM states) + (SELECT count(*) FROM settings),
        (SELECT count(*) FROM gone) + (SELECT count(*) FROM copied), ({DISTRIBUTED})
    """,
)
"""Statement that deletes expired state and configuration entries, and old change log entries.

The statement returns the number of expired entries, the number of deleted change log entries, and whether the database
is distributed.
"""
CUTOFF = Statement("SELECT floor(extract(epoch FROM now() - :older_than))::bigint")
MAY_HIDE_ROWS = Statement("""
    SELECT bool_or(row_security_active(name))
    FROM unnest(ARRAY['mesh_messages', 'mesh_deliveries', 'mesh_state', 'mesh_runtime_config']) AS name
""")
