"""Define which tables are distributed, read a database's distribution state, and plan the remaining steps."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from mesh_storage.models import table_names
from mesh_storage.schema import table_lookup
from mesh_storage.schema.migrations import compatibility, frozen_sql
from mesh_storage.schema.sql_helpers import Driver, literals, quoted, rows, value
from mesh_storage.schema.triggers.library_tables import (
    DELIVERIES,
    NAME_FUNCTION,
    NAME_TRIGGER,
    NODE_STATES,
    OF_NODE_STATES,
    SEQ_TRIGGER,
)

MESSAGES = "mesh_messages"
LANES = "mesh_delivery_lanes"
OUTCOMES = "mesh_outcomes"
COLUMNS: Mapping[str, str] = {
    MESSAGES: "to_node",
    DELIVERIES: "receiver",
    LANES: "receiver",
    NODE_STATES: "node_id",
    OUTCOMES: "receiver",
}
"""The distributed tables and their distribution columns. All other tables stay on the coordinator."""
COPIED_ONLINE = (MESSAGES, OUTCOMES)
"""The tables that grow with the history, and are therefore copied by logical replication."""
LOCAL = tuple(name for name in table_names.TABLES if name not in (*COLUMNS, table_names.COMMITS))
"""The tables that stay on the coordinator. They are added to the Citus metadata so that commits are atomic across all
tables. A distributed database stores no commit tokens."""

# Use Citus's sequential mode. In the default mode, a transaction that has run a multi-shard statement can no longer
# write to a table that a foreign key references.
SEQUENTIAL = "SET citus.multi_shard_modify_mode = 'sequential'"
_MODE = """
    SELECT datname, current_setting('citus.multi_shard_modify_mode', true) = 'sequential', pg_get_userbyid(datdba),
        pg_has_role(datdba, 'USAGE')
    FROM pg_database WHERE datname = current_database()
"""
_OIDS = """
    SELECT relname, pg_class.oid::bigint FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE nspname = %s AND relname = ANY(%s) AND relkind = 'r'
"""
_OLD_KEY = """
    SELECT relname FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
    WHERE indrelid = {}::oid AND indisprimary AND indnkeyatts = 1
"""
# Citus can colocate two tables only if their distribution columns have the same type and collation.
_TYPES = """
    SELECT relname, concat(
        format_type(atttypid, NULL),
        CASE WHEN attcollation <> typcollation THEN ' COLLATE ' || attcollation::regcollation END
    )
    FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid JOIN pg_class ON pg_class.oid = attrelid
    WHERE (attrelid, attname) IN ({})
"""
_NEW_KEY = "mesh_messages_to_node_id_key"
_SWAP = f" ADD CONSTRAINT mesh_messages_pkey PRIMARY KEY USING INDEX {_NEW_KEY}"
_ID_INDEX = "mesh_messages_id_idx"
_INDEXES = """
    SELECT relname, indisvalid FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid WHERE indrelid = {}::oid
"""
_FUNCTIONS = {
    frozen_sql.SHARD_GUARD: ("shard guard", ["mesh_guard_shards", "mesh_session_identity"]),
    frozen_sql.WORKER_FUNCTIONS: ("worker functions", ["mesh_worker_poll"]),
}
_HAS_NAME_TRIGGER = f"SELECT FROM pg_trigger WHERE tgrelid = to_regclass(%s) AND tgname = '{NAME_TRIGGER}'"


class Catalog:
    """The library tables in a database and their current distribution state."""

    def __init__(self, connection: Driver, location: table_lookup.Location) -> None:
        self.connection = connection
        self.namespace = location.namespace
        self.oids = {**dict(rows(connection, _OIDS, self.namespace, [*table_names.TABLES])), **location.tables}
        self.methods = methods_of(connection)
        self.left = [table for table in COLUMNS if (self.methods or {}).get(self.oids[table]) != "h"]
        """The tables that have not been distributed yet."""
        self.old_key: str | None = value(connection, _OLD_KEY.format(self.oids[MESSAGES]))
        """The name of the `mesh_messages` primary key, or None if the key already includes the receiver."""
        types = dict(rows(connection, _TYPES.format(self.columns([MESSAGES, DELIVERIES, LANES, OUTCOMES]))))
        self.receiver_type = types[MESSAGES]
        self.retyped = [table for table in (DELIVERIES, LANES, OUTCOMES) if types[table] != self.receiver_type]
        """The tables whose `receiver` column must still be changed to the type of `mesh_messages.to_node`."""
        ((database, self.is_sequential, self.owner, self.may_set),) = rows(connection, _MODE)
        self.make_sequential = f"ALTER DATABASE {quoted(database)} {SEQUENTIAL}"

    def columns(self, names: Iterable[str]) -> str:
        """Return an SQL list of `(table OID, distribution column)` rows for the given tables."""
        return ", ".join(f"({self.oids[table]}::oid, '{COLUMNS[table]}')" for table in names) or "(NULL, NULL)"

    def name(self, relation: str) -> str:
        return quoted(self.namespace, relation)


def methods_of(connection: Driver) -> dict[int, str] | None:
    """Map each Citus table's OID to its distribution method: `h` (hash) or `n` (none). Return None without Citus."""
    if not rows(connection, "SELECT FROM pg_extension WHERE extname = 'citus'"):
        return None
    return dict(
        rows(connection, "SELECT logicalrelid::oid::bigint, partmethod::text FROM pg_catalog.pg_dist_partition")
    )


def steps_of(catalog: Catalog) -> Iterable[tuple[str, ...]]:
    """Yield the remaining steps in order. Each step is a tuple of statements that run in one transaction."""
    yield from _keys(catalog)
    if not rows(catalog.connection, _HAS_NAME_TRIGGER, catalog.name("nodes")):
        yield _script(catalog, f"create the trigger {NAME_TRIGGER}", frozen_sql.read_trigger_functions()[NAME_FUNCTION])
    if not catalog.is_sequential:
        yield (catalog.make_sequential,)
    for table in (*LOCAL, OUTCOMES):  # Until the results have moved, they must commit atomically with the deliveries.
        if table in catalog.oids and catalog.oids[table] not in (catalog.methods or {}):
            yield (_add_local(catalog.name(table)),)
    if not value(catalog.connection, "SELECT to_regproc(%s)", catalog.name("mesh_require_two_phases")):
        yield _script(catalog, "create the function for atomic commits", *frozen_sql.read(*frozen_sql.ATOMIC_COMMIT))
    yield from _distribution_steps(catalog)
    for table in COLUMNS:
        # After a table is distributed, its original rows remain on the coordinator and must be truncated.
        if table in catalog.left or value(catalog.connection, f"SELECT pg_relation_size({catalog.oids[table]}::oid)"):
            yield (f"SELECT truncate_local_data_after_distributing_table({literals(catalog.name(table))})",)
    for revision, (title, functions) in _FUNCTIONS.items():
        if not all(value(catalog.connection, "SELECT to_regproc(%s)", catalog.name(name)) for name in functions):
            yield _script(
                catalog, f"create the {title} of revision {revision}", ";\n".join(frozen_sql.read_current(revision))
            )


def summarize(statement: str) -> str:
    """Return a statement for display. A long script is represented by the comment in its first line."""
    return statement.partition("\n")[0] if statement.startswith("--") else statement


def swaps_key(step: tuple[str, ...]) -> bool:
    """Return whether a step replaces the primary key. After that step, messages can be sent only to their `to_node`."""
    return any(statement.endswith(_SWAP) for statement in step)


def is_non_blocking(step: tuple[str, ...]) -> bool:
    """Return whether a step can wait for its locks without blocking other sessions."""
    return " INDEX CONCURRENTLY " in step[0]


def _script(catalog: Catalog, title: str, *blocks: str) -> tuple[str, ...]:
    """Return a step that runs DO blocks in the library's schema."""
    titled = (f"-- {title}\n{block.strip()}" for block in blocks)
    return (f"SET LOCAL search_path TO {quoted(catalog.namespace)}", *titled)


def _keys(catalog: Catalog) -> Iterable[tuple[str, ...]]:
    """Yield the steps that change the primary key of `mesh_messages` to `(to_node, id)`.

    The old primary key stays in effect until the last of these steps.
    """
    messages = catalog.name(MESSAGES)
    valid = dict(rows(catalog.connection, _INDEXES.format(catalog.oids[MESSAGES])))
    for name in (_NEW_KEY, _ID_INDEX):
        if valid.get(name) is False:  # A failed CREATE INDEX CONCURRENTLY left an invalid index.
            yield (f"DROP INDEX CONCURRENTLY {catalog.name(name)}",)
    old = catalog.old_key
    if old is not None and not valid.get(_NEW_KEY):
        yield (f"CREATE UNIQUE INDEX CONCURRENTLY {_NEW_KEY} ON {messages} (to_node, id)",)
    # Build the index on `id` before replacing the primary key. The replacement step blocks other sessions while it
    # looks up messages by ID, so those lookups must be fast.
    if not valid.get(_ID_INDEX):
        yield (f"CREATE INDEX CONCURRENTLY {_ID_INDEX} ON {messages} (id)",)
    if old is not None:
        yield (
            f"ALTER TABLE {messages} DROP CONSTRAINT {quoted(old)}",
            f"ALTER TABLE {messages}{_SWAP}",
        )


def _distribution_steps(catalog: Catalog) -> Iterable[tuple[str, ...]]:
    """Yield the steps that distribute the remaining tables."""
    name = catalog.name
    for table in catalog.retyped:  # This type change does not rewrite the table.
        yield (f"ALTER TABLE {name(table)} ALTER COLUMN receiver TYPE {catalog.receiver_type}",)
    # Distribute the deliveries before the messages. Citus can run an UPDATE that joins distributed deliveries to local
    # messages, but not an UPDATE that joins local deliveries to distributed messages.
    colocate_with = "none" if MESSAGES in catalog.left else name(MESSAGES)
    if calls := [
        _create("create_distributed_table", name(table), "receiver", colocated)
        for table, colocated in ((DELIVERIES, colocate_with), (LANES, name(DELIVERIES)))
        if table in catalog.left
    ]:
        # Citus does not allow triggers on distributed tables.
        yield (f"DROP TRIGGER IF EXISTS {SEQ_TRIGGER} ON {name(DELIVERIES)}", *calls)
    if NODE_STATES in catalog.left:
        dropped = (f"DROP TRIGGER IF EXISTS {trigger} ON {name(NODE_STATES)}" for trigger in OF_NODE_STATES)
        yield (*dropped, _create("create_distributed_table", name(NODE_STATES), "node_id", "none"))
    if OUTCOMES in catalog.left:
        yield (compatibility.REQUIRE_MOVED_RESULTS.format(name(table_names.VERSION_TABLE)),)
    for table in COPIED_ONLINE:
        if table in catalog.left:
            yield (_create("create_distributed_table_concurrently", name(table), COLUMNS[table], name(DELIVERIES)),)


def _create(function: str, table: str, column: str, colocated: str) -> str:
    return f"SELECT {function}({literals(table)}, '{column}', colocate_with => {literals(colocated)})"


def _add_local(table: str) -> str:
    # `citus_add_local_table_to_metadata` also adds the tables that are linked by foreign keys, so an earlier call may
    # already have added this table.
    return (
        f"SELECT citus_add_local_table_to_metadata({literals(table)}, cascade_via_foreign_keys => true) "
        f"WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_dist_partition WHERE logicalrelid = {literals(table)}::regclass)"
    )
