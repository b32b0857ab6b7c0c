"""Shard a database across Citus workers: check the prerequisites, plan the remaining steps, and run them.

The steps can be resumed after a failure.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass

import psycopg
from sqlalchemy import URL

from mesh_storage._postgres.bootstrap import opened, require_session
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.connect.url import as_secret_url
from mesh_storage._postgres.error_translation import translate
from mesh_storage.errors import ConfigurationError, ConflictError
from mesh_storage.models import table_names
from mesh_storage.schema import deploy, table_lookup
from mesh_storage.schema.migrations import compatibility, frozen_sql, runner
from mesh_storage.schema.privileges.required import BECOME
from mesh_storage.schema.sql_helpers import Driver, column, execute, literals, numbers, quoted, rows, translated, value
from mesh_storage.schema.tenants.references import POLICY
from mesh_storage.schema.triggers import library_tables as library_triggers
from mesh_storage.schema.triggers.library_tables import (
    DELIVERIES,
    NAME_FUNCTION,
    NAME_TRIGGER,
    NODE_STATES,
    OF_NODE_STATES,
    SEQ_TRIGGER,
)
from mesh_storage.settings import Settings

logger = logging.getLogger("mesh_storage")


_RESULTS_MOVE = "results move to the workers, which needs revision 0036 in every service: upgrade all services first"
CHANGES = (
    "message ids are unique only per receiver, no longer across all messages",
    "a message can be sent only to its to_node, not to other receivers",
    "purge, enqueue and the deletion of old messages wait for locked rows instead of skipping them",
    "the legacy Go service can no longer write",
    "backup and restore are no longer supported",
    "snapshots and serializable isolation apply within each worker, not across workers",
    "distribution can be undone only by stopping the services and copying the rows into a new database",
    _RESULTS_MOVE,
)
"""The behavior changes that distribution causes; see docs/citus.md."""

LOCK_TIMEOUT_S = 3
"""The longest time, in seconds, that a step may block other sessions while it waits for a lock."""
# The advisory lock key is "mesh_dis" as an integer. The lock is requested without waiting. A waiting session would hold
# a snapshot, which would block the lock holder's CREATE INDEX CONCURRENTLY.
_LOCK = f"SELECT pg_try_advisory_lock({int.from_bytes(b'mesh_dis')})"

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
_COPIED_ONLINE = (MESSAGES, OUTCOMES)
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

# `pg_settings` omits parameters that the current role is not allowed to read.
_PARAMETERS = "SELECT name, setting FROM pg_settings WHERE name IN ('wal_level', 'output_plugin_libraries')"
# Citus connects to the workers both as the session's role and as the extension's owner. A role does not count as a
# service role if all of its table privileges come from PUBLIC.
_ROLES = f"""
    SELECT rolname FROM pg_roles WHERE pg_has_role(session_user, oid, {BECOME}) AND (
        rolname = current_user OR oid = (SELECT extowner FROM pg_extension WHERE extname = 'citus')
        OR rolcanlogin AND NOT rolsuper AND EXISTS (
            SELECT FROM pg_class WHERE oid IN ({{oids}}) AND has_table_privilege(pg_roles.oid, oid, {{privileges}})
            AND NOT has_table_privilege('public', oid, {{privileges}})
        )
    ) ORDER BY rolname
"""
# PostgreSQL evaluates the `set_config` calls in the argument first. `run_command_on_workers` therefore connects as the
# role being tested, with a 5 s connection timeout.
_REFUSED = """
    SELECT concat(nodename, ':', nodeport), string_agg(name, ', ' ORDER BY name)
    FROM unnest(ARRAY[{}]) AS role (name) CROSS JOIN LATERAL run_command_on_workers(
        'SELECT ' || length(set_config('role', name, true) || set_config('citus.node_connection_timeout', '5s', true))
    ) WHERE NOT success GROUP BY 1 ORDER BY 1
"""
# Maps each error message template to a query. The query's result rows are formatted into the template.
# `_list_obstacles` fills in the placeholders of the queries.
_ROLE_CHECKS = {
    "{0} owns {1}: run distribute as {0}": """
        SELECT pg_get_userbyid(relowner), string_agg(oid::regclass::text, ', ' ORDER BY relname) FROM pg_class
        WHERE oid IN ({all}) AND NOT pg_has_role(relowner, 'USAGE') GROUP BY relowner ORDER BY 1
    """,
    '{0} may not create an index: GRANT CREATE ON SCHEMA "{1}" TO "{2}"': """
        SELECT current_user, replace(nspname, '"', '""'), replace(current_user, '"', '""') FROM pg_namespace
        WHERE nspname = {namespace} AND NOT has_schema_privilege(oid, 'CREATE')
    """,
    "row level security hides rows of {0}: ALTER TABLE {0} NO FORCE ROW LEVEL SECURITY": """
        SELECT oid::regclass::text FROM pg_class WHERE oid IN ({all}) AND row_security_active(oid) ORDER BY 1
    """,
}
_USER_OBJECT_CHECKS = {
    "{} has the foreign key or trigger {}, which cannot be distributed: drop it": """
        SELECT conrelid::regclass::text, conname FROM pg_constraint
        WHERE contype = 'f' AND (conrelid IN ({spread}) OR confrelid IN ({spread}))
        UNION ALL
        SELECT tgrelid::regclass::text, tgname FROM pg_trigger
        WHERE NOT tgisinternal AND tgrelid IN ({spread}) AND NOT starts_with(tgname, 'truncate_trigger')
        AND tgname NOT IN ({our_triggers}) ORDER BY 1, 2
    """,
    "{0} inherits from {1}, which cannot be distributed: ALTER TABLE {0} NO INHERIT {1}": """
        SELECT inhrelid::regclass::text, inhparent::regclass::text FROM pg_inherits
        WHERE inhrelid IN ({spread}) OR inhparent IN ({spread}) ORDER BY 1, 2
    """,
    "{0} has the unique index or exclusion constraint {1} without {2}: drop it, or add {2}": """
        SELECT indrelid::regclass::text, relname, attname
        FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND (attrelid, attname) IN ({columns_left})
        JOIN pg_class ON pg_class.oid = indexrelid
        WHERE (indisunique OR indisexclusion) AND NOT attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])
        AND NOT (indisprimary AND indrelid = {messages}::oid) ORDER BY 1, 2
    """,
    "{} has no primary key: add it again": """
        SELECT {messages}::oid::regclass::text
        WHERE NOT EXISTS (SELECT FROM pg_index WHERE indrelid = {messages}::oid AND indisprimary)
    """,
    "{} has the policy of isolate_tenants, which does not support Citus: see docs/tenants.md": f"""
        SELECT polrelid::regclass::text FROM pg_policy WHERE polrelid = {{messages}}::oid AND polname = '{POLICY}'
    """,
    "{} has the policy {} with a subquery, which Citus does not support: drop it": """
        SELECT polrelid::regclass::text, polname FROM pg_policy
        JOIN pg_attribute ON attrelid = polrelid AND (attrelid, attname) IN ({columns_left})
        WHERE concat(polqual, polwithcheck) LIKE '%{{SUBLINK%' ORDER BY 1, 2
    """,
    "{}.{} has a nondeterministic collation, which a distribution column cannot have: change the collation": """
        SELECT attrelid::regclass::text, attname FROM pg_attribute JOIN pg_collation ON pg_collation.oid = attcollation
        WHERE NOT collisdeterministic AND (attrelid, attname) IN ({columns_left}) ORDER BY 1
    """,
    "{} needs its primary key to be copied: ALTER TABLE ... REPLICA IDENTITY DEFAULT": """
        SELECT {messages_name} FROM pg_class
        WHERE oid = {messages}::oid AND (oid, 'to_node') IN ({columns_left}) AND relreplident IN ('n', 'i')
    """,
    "{} depends on the primary key of mesh_messages, which will change: drop it, and recreate it afterwards": """
        SELECT DISTINCT pg_describe_object(classid, objid, objsubid)
        FROM pg_depend JOIN pg_constraint ON pg_constraint.oid = refobjid AND refclassid = 'pg_constraint'::regclass
        WHERE conrelid = {messages}::oid AND contype = 'p' AND cardinality(conkey) = 1 AND deptype = 'n' ORDER BY 1
    """,
    "{1} depends on {0}.receiver, whose type will change: drop it, and recreate it afterwards": """
        SELECT DISTINCT attrelid::regclass::text, pg_describe_object(classid, objid, objsubid)
        FROM pg_depend JOIN pg_attribute
            ON attrelid = refobjid AND refclassid = 'pg_class'::regclass AND attnum = refobjsubid
        WHERE attrelid IN ({retyped}) AND attname = 'receiver' AND (
            classid IN ('pg_rewrite'::regclass, 'pg_policy'::regclass, 'pg_trigger'::regclass, 'pg_proc'::regclass,
                        'pg_publication_rel'::regclass)
            OR classid = 'pg_attrdef'::regclass
                AND objid IN (SELECT oid FROM pg_attrdef WHERE adrelid = attrelid AND adnum <> attnum)
        )
        ORDER BY 1, 2
    """,
}
_TO_OTHERS = """
    SELECT EXISTS (
        SELECT FROM {deliveries} AS d WHERE EXISTS (SELECT FROM {messages} AS m WHERE m.id = d.message_id)
        AND NOT EXISTS (SELECT FROM {messages} AS m WHERE m.to_node = d.receiver AND m.id = d.message_id)
    )
"""


@dataclass(frozen=True, slots=True)
class Distribution:
    """The plan for distributing a database across Citus workers."""

    steps: tuple[tuple[str, ...], ...]
    """The remaining steps in order, each a tuple of statements for one transaction. Empty if distribution is complete.
    """
    lacking: tuple[str, ...]
    """The unmet prerequisites: missing server configuration, and database objects or rows that prevent distribution."""
    changes: tuple[str, ...]
    """The behavior changes that services will see after the database is distributed."""

    @property
    def statements(self) -> tuple[str, ...]:
        """The SQL statements of all steps, in execution order."""
        return tuple(statement for step in self.steps for statement in step)


def distribute(url: str | URL | Settings | None = None, *, apply: bool = True) -> Distribution:
    """Shard the queue and the node states across the Citus workers, and return the plan. See docs/citus.md.

    After a failure, call it again to resume. A step that blocks other sessions waits at most 3 s for a lock, and is
    retried for up to five minutes, whatever the settings say.

    If `url` is omitted, the settings are read from the environment.

    Args:
        url: The URL or `Settings` of the database.
        apply: If False, only return the plan.

    Raises:
        ConfigurationError: A prerequisite is not met, so nothing was changed. If a message goes to a receiver other
            than its `to_node` during the run, a newly built index remains.
        ConflictError: Another process is distributing the database.
        SchemaMismatchError: The schema is incomplete or not at the head revision.
        StorageTimeoutError: A step could not acquire its locks.
        UnavailableError: The database cannot be reached.
        MeshStorageError: A step failed. Earlier steps remain committed.
    """
    url = as_secret_url(url)
    with opened(url) as server:
        return distribute_server(server, apply=apply)


def distribute_server(server: Server, *, apply: bool) -> Distribution:
    require_session(server)
    with translated(), runner.connect(server.connect) as connection:
        if apply and not value(connection, _LOCK):
            raise ConflictError("another process is distributing this database", retryable=True)
        catalog = Catalog(connection, deploy.locate_complete(connection))
        if not (steps := tuple(_steps_of(catalog))):
            return Distribution((), (), ())
        lacking = tuple(_obstacles_of(catalog))
        if apply:
            _raise_if_any(lacking)
            for step in steps:
                logger.info("distributing", extra={"event": "distribute", "statement": summarize(step[-1])})
                _run_step(connection, step, catalog)
        return Distribution(steps, lacking, (_RESULTS_MOVE,) if catalog.left == [OUTCOMES] else CHANGES)


def check_on_one_server(connection: Driver) -> None:
    """Raise an error if the database is fully or partly distributed.

    Backup and restore do not support distributed databases.
    """
    oids = numbers(oid for oid, method in (_methods_of(connection) or {}).items() if method == "h")
    query = f"SELECT oid::regclass::text FROM pg_class WHERE oid IN ({oids}) AND relname IN ({literals(*COLUMNS)})"
    if listed := ", ".join(column(connection, f"{query} ORDER BY 1")):
        raise ConfigurationError(
            f"{listed}: distributed by Citus, so no snapshot covers all rows; back up and restore the servers "
            "themselves, at a common restore point (citus_create_restore_point)"
        )
    if value(connection, f"SELECT {library_triggers.DISTRIBUTED}"):
        raise ConfigurationError(
            "mesh_messages: the table is being distributed, so message ids may no longer be unique; to finish, run: "
            "mesh-storage distribute"
        )


def _raise_if_any(lacking: Iterable[str]) -> None:
    if problems := "; ".join(lacking):
        raise ConfigurationError(f"this database cannot be distributed: {problems}")


def _run_step(connection: Driver, step: tuple[str, ...], catalog: Catalog) -> None:
    statement = step[0]

    def attempt() -> None:
        nonlocal statement
        lock_timeout = runner.non_blocking_timeout_ms() / 1000 if _is_non_blocking(step) else LOCK_TIMEOUT_S
        execute(connection, f"SET lock_timeout = '{lock_timeout}s'")
        with connection.transaction() if len(step) > 1 else nullcontext():
            for statement in step:
                execute(connection, statement)
            if _swaps_key(step):
                # Until this step locked the table, a service could still send a message to a receiver other than its
                # `to_node`. In a distributed database, `purge` would miss such a delivery. Repeat the check for such
                # deliveries while the table is locked.
                _raise_if_any(to_others(catalog))

    try:
        runner.retry_while_locked(attempt)
    except psycopg.Error as error:
        failure = translate(error)
        detail = f" ({error.diag.message_detail})" if error.diag.message_detail else ""
        raise type(failure)(
            f"{summarize(statement)}: {failure}{detail}. Fix the cause, then run distribute again to resume",
            sqlstate=failure.sqlstate,
        ) from error


class Catalog:
    """The library tables in a database and their current distribution state."""

    def __init__(self, connection: Driver, location: table_lookup.Location) -> None:
        self.connection = connection
        self.namespace = location.namespace
        self.oids = {**dict(rows(connection, _OIDS, self.namespace, [*table_names.TABLES])), **location.tables}
        self.methods = _methods_of(connection)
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


def _methods_of(connection: Driver) -> dict[int, str] | None:
    """Map each Citus table's OID to its distribution method: `h` (hash) or `n` (none). Return None without Citus."""
    if not rows(connection, "SELECT FROM pg_extension WHERE extname = 'citus'"):
        return None
    return dict(
        rows(connection, "SELECT logicalrelid::oid::bigint, partmethod::text FROM pg_catalog.pg_dist_partition")
    )


def _steps_of(catalog: Catalog) -> Iterable[tuple[str, ...]]:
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


def _swaps_key(step: tuple[str, ...]) -> bool:
    """Return whether a step replaces the primary key. After that step, messages can be sent only to their `to_node`."""
    return any(statement.endswith(_SWAP) for statement in step)


def _is_non_blocking(step: tuple[str, ...]) -> bool:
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
    for table in _COPIED_ONLINE:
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


def _obstacles_of(catalog: Catalog) -> Iterable[str]:
    """Yield a message for each unmet prerequisite, including how to fix it."""
    yield from _server_problems(catalog)
    role_problems = tuple(_list_obstacles(catalog, _ROLE_CHECKS))
    yield from role_problems
    yield from _list_obstacles(catalog, _USER_OBJECT_CHECKS)
    # The check for deliveries to other receivers must be able to read all rows. It is skipped if the role checks found
    # a problem.
    if DELIVERIES in catalog.left and MESSAGES in catalog.left and not role_problems:
        yield from to_others(catalog)


def to_others(catalog: Catalog) -> Iterable[str]:
    """Yield a message if any delivery has a receiver other than its message's `to_node`."""
    query = _TO_OTHERS.format(deliveries=catalog.name(DELIVERIES), messages=catalog.name(MESSAGES))
    if value(catalog.connection, query):
        yield (
            "some deliveries have a receiver other than the to_node of their message: wait until the unacknowledged "
            "deliveries are consumed, and delete the dead-lettered deliveries"
        )


def _server_problems(catalog: Catalog) -> Iterable[str]:
    if catalog.methods is None:
        yield (
            "the citus extension is not installed: add it to shared_preload_libraries and run CREATE EXTENSION "
            "citus, on all servers"
        )
    else:
        nodes = rows(catalog.connection, "SELECT groupid, shouldhaveshards FROM pg_catalog.pg_dist_node WHERE isactive")
        if not any(groupid == 0 for groupid, _ in nodes):
            yield "Citus does not know the coordinator's address: SELECT citus_set_coordinator_host(...)"
        if not any(takes_shards for _, takes_shards in nodes):
            yield "there is no worker: SELECT citus_add_node(...)"
        yield from _login_problems(catalog)
    parameters = dict(rows(catalog.connection, _PARAMETERS))
    if any(table in catalog.left for table in _COPIED_ONLINE):
        if (level := parameters["wal_level"]) != "logical":
            yield f"wal_level must be logical on the coordinator, not {level}"
        plugins = parameters.get("output_plugin_libraries")
        if plugins is not None and "citus" not in [plugin.strip(" '\"") for plugin in plugins.split(",")]:
            yield f"output_plugin_libraries must contain citus on the coordinator, but is {plugins!r}"
    if not catalog.is_sequential and not catalog.may_set:
        yield f"the database owner, {catalog.owner}, must run: {catalog.make_sequential}"


def _login_problems(catalog: Catalog) -> Iterable[str]:
    """Yield a message for each worker that a required role cannot connect to.

    Only roles available to SET ROLE are tested.
    """
    oids = numbers(catalog.oids[table] for table in COLUMNS)
    roles = literals(
        *column(catalog.connection, _ROLES.format(oids=oids, privileges="'SELECT, INSERT, UPDATE, DELETE'"))
    )
    for worker, refused in rows(catalog.connection, _REFUSED.format(roles)):
        yield (
            f"the worker {worker} cannot be reached from the coordinator, or refuses the login of {refused}: see the "
            "logs of both, and pg_hba.conf of the worker"
        )


def _list_obstacles(catalog: Catalog, obstacles: Mapping[str, str]) -> Iterable[str]:
    names = {
        "all": numbers(catalog.oids.values()),
        "spread": numbers(catalog.oids[table] for table in COLUMNS),
        "retyped": numbers(catalog.oids[table] for table in catalog.retyped),
        "columns_left": catalog.columns(catalog.left),
        "messages": catalog.oids[MESSAGES],
        "messages_name": literals(catalog.name(MESSAGES)),
        "namespace": literals(catalog.namespace),
        "our_triggers": literals(SEQ_TRIGGER, *OF_NODE_STATES),
    }
    for template, query in obstacles.items():
        yield from (template.format(*row) for row in rows(catalog.connection, query.format(**names)))
