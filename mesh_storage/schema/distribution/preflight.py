"""Check the prerequisites for Citus distribution: server configuration, database objects and existing rows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from mesh_storage.schema.distribution.plan import COLUMNS, COPIED_ONLINE, MESSAGES, Catalog
from mesh_storage.schema.privileges.required import BECOME
from mesh_storage.schema.sql_helpers import column, literals, numbers, rows, value
from mesh_storage.schema.triggers.library_tables import DELIVERIES, OF_NODE_STATES, SEQ_TRIGGER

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


def obstacles_of(catalog: Catalog) -> Iterable[str]:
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
    if any(table in catalog.left for table in COPIED_ONLINE):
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
