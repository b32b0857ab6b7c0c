"""The statements that remove what has expired and what is no longer kept, each up to a number of rows."""

from dataclasses import dataclass
from datetime import timedelta

from mesh_storage.messaging.sql.claim import DISTRIBUTED
from mesh_storage.messaging.sql.delete import purge
from mesh_storage.models import ConfigEntry, StateEntry
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import table_of
from mesh_storage.pickle_compat import FORMER_PACKAGE, pickled_in
from mesh_storage.postgres.statement import Statement

STEP = 5_000
"""Rows of a kind that one transaction removes at most, so that it holds nobody up."""
CHANGES_KEPT = timedelta(hours=1)
"""How long changes are kept for watchers, by default."""


@pickled_in(f"{FORMER_PACKAGE}.removal")  # The class has no public import path.
@dataclass(frozen=True, slots=True)
class Maintained:
    """What `maintain` removed."""

    expired: int = 0
    """Entries of the shared state and the runtime configuration that had expired, and deliveries that had."""
    changes: int = 0
    """Changes that watchers can no longer go back to."""
    messages: int = 0
    """Messages that were too old."""

    def __bool__(self) -> bool:
        return self != Maintained()

    def __add__(self, other: "Maintained") -> "Maintained":
        return Maintained(self.expired + other.expired, self.changes + other.changes, self.messages + other.messages)


def _expired(model: type[Base]) -> str:
    # A row that someone else has locked is being written, or removed by another process.
    table = table_of(model).name
    return f"""
        DELETE FROM {table} WHERE key = ANY(ARRAY(
            SELECT key FROM {table} WHERE expires_at <= (SELECT clock_timestamp())
            ORDER BY expires_at LIMIT :limit FOR UPDATE SKIP LOCKED
        )) RETURNING key
    """


# Of the changes, whole transactions that no snapshot may still see as running, from the oldest on, up to the first one
# that is kept. The row of the epoch is locked first, so that one process at a time removes changes.
OUTDATED = Statement(
    f"""
    WITH states AS ({_expired(StateEntry)}), settings AS ({_expired(ConfigEntry)}),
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
    gone AS (
        DELETE FROM mesh_changes
        WHERE (xid, number) <= ((SELECT xid FROM last), (SELECT number FROM last)) RETURNING xid
    ),
    compacted AS (
        UPDATE mesh_changes_epoch SET compacted = (SELECT greatest(compacted, max(xid) + 1) FROM gone)
        WHERE EXISTS (SELECT FROM gone)
    )
    SELECT (SELECT count(*) FROM states) + (SELECT count(*) FROM settings), (SELECT count(*) FROM gone),
        ({DISTRIBUTED})
    """,
)
"""Removes what has expired and the changes that are no longer kept; returns how many these were, and whether the
database is distributed."""
MESSAGES = purge("timestamp < floor(extract(epoch FROM now() - :older_than))::bigint")
