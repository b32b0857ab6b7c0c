"""Tables for message deliveries. They have no ORM models, because they are accessed only with SQL statements."""

from typing import Any

from sqlalchemy import BigInteger, CheckConstraint, Column, DateTime, Identity, Index, LargeBinary, Table, Text, text

from mesh_storage.models.base import Base
from mesh_storage.models.column_types import NOT_REFLECTED, not_empty

_CLAIMABLE = "state IN ('queued', 'leased')"
# Some indexes are meant only for queries over many deliveries. Those indexes are built on this expression instead of
# the plain `state` column. A statement that targets a few specific deliveries omits the COLLATE clause, so it cannot
# use those indexes. Otherwise, a planner without good statistics could choose such an index over the primary key, and
# scan all leased deliveries.
STATE_OF_LISTS = 'state COLLATE "C"'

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
    Index("mesh_deliveries_open_of_one_idx", text(STATE_OF_LISTS), "receiver", "seq", info=NOT_REFLECTED),
    Index(None, "receiver", "key", "seq", postgresql_where=text("key IS NOT NULL")),
    Index(None, "receiver", "seq", postgresql_where=text("state = 'dead'")),
    Index(None, "expires_at", postgresql_where=text("expires_at IS NOT NULL")),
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
    CheckConstraint("state IN ('done', 'expired')", name="state"),
)
