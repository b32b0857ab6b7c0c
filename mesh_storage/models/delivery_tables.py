"""Tables for message deliveries. They have no ORM models, because they are accessed only with SQL statements."""

from typing import Any

from sqlalchemy import BigInteger, CheckConstraint, Column, DateTime, Identity, Index, LargeBinary, Table, Text, text

from mesh_storage.models.base import Base
from mesh_storage.models.column_types import NOT_REFLECTED, not_empty

_CLAIMABLE = "state IN ('queued', 'leased')"
# A statement can use an index for listings only if it contains these expressions, so a lookup by key never does.
STATE_OF_LISTS = 'state COLLATE "C"'
HAS_LISTED_STATE = f"{STATE_OF_LISTS} > ''"
MESSAGE_OF_RESULTS = 'message_id COLLATE "C"'
HAS_LISTED_MESSAGE = f"{MESSAGE_OF_RESULTS} > ''"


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
    CheckConstraint("state IN ('done', 'expired')", name="state"),
    # `distribute` changes the type of `receiver`, which would rebuild a partial index under an exclusive lock.
    _index_results("mesh_outcomes_results_idx"),
)
