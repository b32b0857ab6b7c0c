"""The tables of deliveries and of Raft groups. They have no ORM models, because only SQL statements access them."""

from typing import Any

from sqlalchemy import BigInteger, CheckConstraint, Column, DateTime, Identity, Index, LargeBinary, Table, Text, text
from sqlalchemy.dialects.postgresql import JSONB

from mesh_storage.models.base import NOT_REFLECTED, Base, not_empty

_CLAIMABLE = "state IN ('queued', 'leased')"
# A statement can use an index for listings only if it contains these expressions, so a lookup by key never does.
STATE_OF_LISTS = 'state COLLATE "C"'
HAS_LISTED_STATE = f"{STATE_OF_LISTS} > ''"
MESSAGE_OF_RESULTS = 'message_id COLLATE "C"'
HAS_LISTED_MESSAGE = f"{MESSAGE_OF_RESULTS} > ''"

_ZERO = text("0")

GROUPS: Table[Any] = Table(
    "mesh_consensus_groups",
    Base.metadata,
    Column("group_name", Text, primary_key=True),
    Column("snapshot_index", BigInteger, nullable=False, server_default=_ZERO),
    Column("snapshot_term", BigInteger, nullable=False, server_default=_ZERO),
    Column("snapshot", LargeBinary),
    Column("installed_at", DateTime(timezone=True)),
)
"""The Raft groups, each with its latest snapshot. The log of the default group ("") is in `mesh_consensus_log`."""
HARD_STATE: Table[Any] = Table(
    "mesh_consensus_state",
    Base.metadata,
    Column("group_name", Text, primary_key=True),
    Column("version", BigInteger, primary_key=True, autoincrement=False, server_default=_ZERO),
    Column("term", BigInteger, nullable=False, server_default=_ZERO),
    Column("vote", Text),
    Column("commit_index", BigInteger, nullable=False, server_default=_ZERO),
    Column("snapshot_index", BigInteger, nullable=False, server_default=_ZERO),
    Column("snapshot_term", BigInteger, server_default=_ZERO),  # The value is NULL if the term is unknown.
    Column("last_index", BigInteger, nullable=False, server_default=_ZERO),
    Column("last_term", BigInteger, nullable=False, server_default=_ZERO),
    CheckConstraint("term >= 0", name="term"),
    not_empty("vote"),
    CheckConstraint("commit_index BETWEEN 0 AND last_index", name="commit_index"),
    CheckConstraint("snapshot_index BETWEEN 0 AND last_index", name="snapshot_index"),
    CheckConstraint("commit_index = 0 OR snapshot_index <= commit_index", name="compacted"),
)
"""The Raft state of each group, which is the group's row with the highest version.

The first row of each group never changes. The version is part of the primary key, so the current row is found quickly
even while a long transaction prevents old rows from being vacuumed.
"""
ENTRIES: Table[Any] = Table(
    "mesh_consensus_entries",
    Base.metadata,
    Column("group_name", Text, primary_key=True),
    Column("index", BigInteger, primary_key=True, autoincrement=False),
    Column("term", BigInteger, nullable=False),
    Column("entry", JSONB, nullable=False),
    Column("created_at", DateTime(timezone=True), server_default=text("CURRENT_TIMESTAMP")),
    Column("data", LargeBinary),
    CheckConstraint("term >= 0", name="term"),
    CheckConstraint("index >= 1", name="index"),
)
"""The log entries of all groups except the default group (""), with the same columns as `mesh_consensus_log`."""


def _index_results(name: str, **options: Any) -> Index:
    """Return the index that lists a message's receivers in code point order, whatever the database's collation is."""
    columns = text(MESSAGE_OF_RESULTS), text('receiver COLLATE "C"')
    return Index(name, *columns, info=NOT_REFLECTED, **options)


DELIVERIES: Table[Any] = Table(
    "mesh_deliveries",
    Base.metadata,
    Column("message_id", Text, primary_key=True),
    Column("receiver", Text, primary_key=True),
    Column("seq", BigInteger, Identity(), nullable=False),
    # A delivery in the state `waiting` is blocked by an earlier delivery with the same key.
    Column("state", Text, nullable=False, server_default="queued"),
    Column("available_at", DateTime(timezone=True), nullable=False),
    Column("attempts", BigInteger, nullable=False, server_default=text("0")),
    Column("token", BigInteger, nullable=False, server_default=text("0")),
    Column("key", Text),
    Column("dead_at", DateTime(timezone=True)),
    Column("reason", Text),
    Column("expires_at", DateTime(timezone=True)),
    CheckConstraint("state IN ('queued', 'leased', 'waiting', 'dead')", name="state"),
    not_empty("receiver"),
    Index(None, "receiver", "available_at", "seq", postgresql_where=text(_CLAIMABLE)),
    Index(
        "mesh_deliveries_due_idx",
        "available_at",
        "seq",
        postgresql_where=text(f"{STATE_OF_LISTS} IN ('queued', 'leased')"),
    ),
    Index("mesh_deliveries_open_idx", text(STATE_OF_LISTS), "seq", info=NOT_REFLECTED),
    Index(
        "mesh_deliveries_open_of_one_idx",
        text(STATE_OF_LISTS),
        "receiver",
        "seq",
        postgresql_where=text(HAS_LISTED_STATE),
        info=NOT_REFLECTED,
    ),
    _index_results("mesh_deliveries_results_idx", postgresql_where=text(HAS_LISTED_MESSAGE)),
    Index(None, "receiver", "key", "seq", postgresql_where=text("key IS NOT NULL")),
    Index(None, "receiver", "seq", postgresql_where=text("state = 'dead'")),
    Index(
        None,
        "expires_at",
        postgresql_where=text("expires_at IS NOT NULL AND state <> 'dead'"),
    ),
)
LANES: Table[Any] = Table(
    "mesh_delivery_lanes",
    Base.metadata,
    Column("receiver", Text, primary_key=True),
    Column("key", Text, primary_key=True),
)
OUTCOMES: Table[Any] = Table(
    "mesh_outcomes",
    Base.metadata,
    Column("message_id", Text, primary_key=True),
    Column("receiver", Text, primary_key=True),
    Column("state", Text, nullable=False),
    # The lease token is stored to recognize a repeated acknowledgment of the same claim, which must not fail.
    Column("token", BigInteger, nullable=False),
    Column("settled_at", DateTime(timezone=True), nullable=False),
    Column("result", LargeBinary),
    CheckConstraint("state IN ('done', 'expired', 'failed', 'cancelled')", name="state"),
    # `distribute` changes the type of `receiver`, which would rebuild a partial index under an exclusive lock.
    _index_results("mesh_outcomes_results_idx"),
)
# The operator class serves only `=`, so a page of one message's results, in receiver order, cannot use this index.
Index(
    "mesh_outcomes_history_idx",
    OUTCOMES.c.receiver.collate("C").label("exact_receiver"),
    OUTCOMES.c.settled_at,
    text(MESSAGE_OF_RESULTS),
    postgresql_ops={"exact_receiver": "text_pattern_ops"},
    info=NOT_REFLECTED,
)
