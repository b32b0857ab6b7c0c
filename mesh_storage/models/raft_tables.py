"""Additional Raft tables. They have no ORM models, because they are accessed only with SQL statements."""

from typing import Any

from sqlalchemy import BigInteger, CheckConstraint, Column, DateTime, LargeBinary, Table, Text, text
from sqlalchemy.dialects.postgresql import JSONB

from mesh_storage.models.base import Base
from mesh_storage.models.column_types import not_empty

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
