"""Build a send as an ordinary SQLAlchemy statement, for a transaction that the application owns."""

from collections.abc import Iterable

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from mesh_storage._features.queue.sql.claim import MESSAGES
from mesh_storage._features.queue.sql.enqueue import KEY_LENGTH, digest_receivers, receivers_of
from mesh_storage._features.queue.sql.store import CHECKS
from mesh_storage._features.queue.types import check_times
from mesh_storage._mapping import validation
from mesh_storage._mapping.table_sql import CLOCK_TIMESTAMP
from mesh_storage._postgres.channels import RECEIVERS
from mesh_storage._util.arguments import Duration
from mesh_storage.models import Message
from mesh_storage.models.runtime import RECEIVERS_DIGEST
from mesh_storage.models.tables import DELIVERIES, LANES

# Sessions choose their database, and transaction managers notice a write, by the outermost statement and its model.
_STORE = sa.insert(Message).values(queued=sa.true())

# Only this CTE has parameters, so the others are built once. Text never names a table, because `schema_translate_map`
# would miss it. Durations are in seconds, because the days of a timedelta have 23 to 25 hours in some time zones.
_GIVEN = sa.text(
    f"SELECT CAST(:message_id AS text) AS message_id, CAST(:{RECEIVERS} AS text[]) AS receivers, "
    "CAST(:ordering_key AS text) AS key, make_interval(secs => :delay) AS delay, "
    "make_interval(secs => :expires) AS expires"
)

# Citus would accept the statement, but lose the deliveries in other shards. This query never runs. It is valid only
# while `id` alone is the primary key, which `distribute` changes first, and the server's error then quotes the alias.
_ALIAS = MESSAGES.table.alias("unsupported_on_citus_use_messages_send")
_REJECT_CITUS = sa.select(sa.text("to_node")).select_from(_ALIAS).group_by(sa.text("id")).cte("single_server")

# This is the equivalent of `enqueue.LOCK_LANES`.
_LANE_ROWS = sa.text('SELECT receiver, key FROM given, unnest(receivers) AS receiver ORDER BY receiver COLLATE "C"')
_LOCK_LANES = (
    postgresql.insert(LANES)
    .from_select(["receiver", "key"], _LANE_ROWS.columns())
    .on_conflict_do_update(index_elements=["receiver", "key"], set_={"key": sa.literal_column("excluded.key")})
    .returning(sa.column("receiver", sa.Text), sa.literal_column("xmax = 0", sa.Boolean).label("is_new"))
    .cte("lanes")
)


def _insert_deliveries(*, source: str, state: str) -> sa.CTE:
    columns = ["message_id", "receiver", "key", "state", "available_at", "expires_at"]
    times = f"{CLOCK_TIMESTAMP} + delay, {CLOCK_TIMESTAMP} + expires"
    rows = sa.text(f"SELECT message_id, receiver, key, {state}, {times} FROM given, {source}")
    return sa.insert(DELIVERIES).from_select(columns, rows.columns()).cte("deliveries")


_QUEUE = _insert_deliveries(source="unnest(receivers) AS receiver", state="'queued'")
_QUEUE_IN_LANES = _insert_deliveries(source="lanes", state="CASE WHEN is_new THEN 'queued' ELSE 'waiting' END")


def send_statement(
    message: Message,
    *,
    delay: Duration | None = None,
    key: str | None = None,
    receivers: Iterable[str] | None = None,
    expires: Duration | None = None,
) -> sa.Insert:
    """Return a statement that stores a message and queues it for its receivers, in your own transaction.

    Execute it without parameters on any Session or Connection of psycopg, psycopg2 or asyncpg. Receivers find it at
    their next poll, unless you use `uow.session`, whose commit wakes them.

    The arguments are those of `messages.send`. Unlike that method, the statement does not change `message`, and raises
    SQLAlchemy's `IntegrityError` if the id is taken, even by an identical message. A database that is distributed with
    Citus rejects it.

    Raises:
        InvalidInputError: A value is invalid. The error names the field.
    """
    (attributes,) = MESSAGES.attributes("message", [message])
    values = {name: check.one(attributes.get(name)) for name, check in CHECKS.items()}
    if values["timestamp"] is None:
        del values["timestamp"]
    times = check_times(delay, expires)
    names = receivers_of(receivers, values["to_node"])
    if digest := digest_receivers(names, values["to_node"]):
        values[RECEIVERS_DIGEST.name] = digest
    given = _GIVEN.bindparams(
        message_id=values["id"],
        **{RECEIVERS: names},
        ordering_key=None if key is None else validation.text("key", key, KEY_LENGTH),
        **{name: None if duration is None else duration.total_seconds() for name, duration in times.items()},
    )
    queuing = [_QUEUE] if key is None else [_LOCK_LANES, _QUEUE_IN_LANES]
    return _STORE.values(values).add_cte(given.columns().cte("given"), *queuing, _REJECT_CITUS)
