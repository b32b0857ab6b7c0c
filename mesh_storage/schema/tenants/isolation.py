"""Give tables a tenant column and a policy."""

from collections.abc import Iterable

from mesh_storage._features.changes.types import select_table_oid
from mesh_storage._features.kv.sql import IS_LEASE
from mesh_storage._features.kv.timing import RESERVED_PREFIX
from mesh_storage._postgres.transaction.tenants import SERVICE_NAME, UNSELECTED, TenantName, to_tenant_name
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.table_names import TABLES
from mesh_storage.models.tenants import CURRENT_TENANT, TENANT_TABLES
from mesh_storage.schema.do_blocks import Operations, escape_literal, execute_block
from mesh_storage.schema.sql_helpers import literals
from mesh_storage.schema.tenants.locking import LOCK_TABLES
from mesh_storage.schema.tenants.references import CREATE_TRIGGERS, POLICY
from mesh_storage.schema.triggers.library_tables import DISTRIBUTED

_RUNTIME_TABLES = (
    "mesh_node_state",
    "mesh_state",
    "mesh_routing_table",
    "mesh_messages",
    "mesh_delivery_lanes",
    "mesh_deliveries",
    "mesh_outcomes",
)
_LIBRARY_TABLES = ("mesh", "nodes", "routes", *_RUNTIME_TABLES)


def isolate_tenants(op: Operations, owner: TenantName | None = None) -> None:
    """Isolate the tenants of meshes, nodes, routes, node states, the state, the routing table and the queue.

    Call it in a migration, also with `--sql`. Each table gets the column `tenant` and a restrictive policy, and is not
    rewritten. Existing policies and `tenant` columns stay, so you can repeat the call. See docs/tenants.md.

    Args:
        op: Alembic's `op`.
        owner: The tenant that gets the existing rows. Leases and task schedules go to the service instead.

    Raises:
        InvalidInputError: `owner` is invalid, or is missing although a table has rows without a tenant.
        ConfigurationError: Citus distributes the database.
        SchemaMismatchError: The library's tables are not on the `search_path`.
    """
    _isolate(op, _LIBRARY_TABLES, owner, _CHECK_LIBRARY_TABLE)


def isolate_table(op: Operations, name: str, owner: TenantName | None = None) -> None:
    """Isolate the tenants of an application table, whose model declares `models.tenant_column()`.

    It works like `isolate_tenants`, and includes the table's partitions. Call it again after you add a partition.

    Args:
        op: Alembic's `op`.
        name: The table's key in `Base.metadata.tables`, such as `sites`, or `app.sites` if its model specifies a
            schema.
        owner: The tenant that gets the existing rows.

    Raises:
        InvalidInputError: The table is missing or a library table, or `owner` is invalid, or is missing although the
            table has rows without a tenant.
        ConfigurationError: Citus distributes the database.
    """
    if not isinstance(name, str) or not name:
        raise InvalidInputError("name must be the name of a table", field="name")
    _isolate(op, [name], owner, _CHECK_APPLICATION_TABLE)


def _isolate(op: Operations, tables: Iterable[str], owner: TenantName | None, check: str) -> None:
    likely_tables = sorted({*_LIBRARY_TABLES, *(table.fullname for table in TENANT_TABLES)})
    block = f"""
        DO $do$
        DECLARE
            owner text := nullif({escape_literal(to_tenant_name(owner, "owner"))}, '');
            home oid := (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('mesh_consensus_log'));
            required regclass[];
            optional regclass[];
            relation regclass;
            given text;
        BEGIN
            IF {DISTRIBUTED} THEN
                RAISE feature_not_supported USING MESSAGE =
                    'tables cannot be isolated this way in a database that Citus distributes; see docs/tenants.md';
            END IF;
            FOREACH given IN ARRAY {_format_array(tables)} LOOP
                relation := {select_table_oid("given")};
                IF relation IS NULL AND strpos(given, '"') > 0 THEN
                    relation := to_regclass(given);
                END IF;
                {check}
                required := required || relation;
            END LOOP;
            -- If the revision isolates these tables next, it could not release our locks while it waits for theirs.
            optional := ARRAY(
                SELECT oid FROM pg_class WHERE relkind IN ('r', 'p') AND pg_has_role(relowner, 'USAGE')
                AND has_schema_privilege(relnamespace, 'USAGE')
                AND NOT EXISTS (SELECT FROM pg_policy WHERE polrelid = pg_class.oid AND polname = '{POLICY}')
                AND oid IN (
                    SELECT {select_table_oid("listed")} FROM unnest({_format_array(likely_tables)}) AS listed
                    UNION SELECT conrelid FROM pg_constraint WHERE confrelid = ANY(required)
                    UNION SELECT confrelid FROM pg_constraint WHERE conrelid = ANY(required)
                )
            );
            {LOCK_TABLES}
            FOREACH relation IN ARRAY required LOOP
                {_ADD_COLUMN}
            END LOOP;
            -- A statement that names a partition is subject only to that partition's policies and statement triggers.
            FOR relation IN
                WITH RECURSIVE family (id, depth) AS (
                    SELECT unnest(required)::oid, 0
                    UNION SELECT inhrelid, depth + 1 FROM family JOIN pg_inherits ON inhparent = id
                )
                SELECT id FROM family JOIN pg_class ON oid = id WHERE relkind <> 'f' ORDER BY depth
            LOOP
                {_ADD_POLICY}
                -- The runtime tables are written constantly, so they get the triggers only if they need them.
                CONTINUE WHEN EXISTS (
                    SELECT FROM pg_class WHERE oid = relation AND relnamespace = home
                    AND relname IN ({literals(*_RUNTIME_TABLES)})
                ) AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = relation AND contype = 'f');
                {CREATE_TRIGGERS}
            END LOOP;
        END $do$
    """
    execute_block(op, block)


def _format_array(texts: Iterable[str]) -> str:
    return f"ARRAY[{', '.join(escape_literal(text) for text in texts)}]"


_CHECK_LIBRARY_TABLE = """
    IF NOT EXISTS (SELECT FROM pg_class WHERE oid = relation AND relnamespace = home) THEN
        RAISE undefined_function USING MESSAGE = concat(
            'the table ', given, ' of mesh_storage is missing; run mesh-storage upgrade first, and let the ',
            'search_path of the migration contain the schema of mesh_storage'
        );
    END IF;
"""
_CHECK_APPLICATION_TABLE = f"""
    IF NOT EXISTS (SELECT FROM pg_class WHERE oid = relation AND relkind IN ('r', 'p')) THEN
        RAISE invalid_parameter_value USING MESSAGE = concat('there is no table ', given);
    END IF;
    IF EXISTS (SELECT FROM pg_class WHERE oid = relation AND relnamespace = home AND relname IN ({literals(*TABLES)}))
    THEN
        RAISE invalid_parameter_value USING MESSAGE =
            concat(given, ' is a table of mesh_storage; call schema.isolate_tenants instead');
    END IF;
"""
# A constant default is stored in the catalog, so the table is not rewritten. A lease's version is its holder's token,
# and survives only an update that changes the expiry time.
_ADD_COLUMN = f"""
    DECLARE
        is_forced boolean := (SELECT relforcerowsecurity FROM pg_class WHERE oid = relation);
        is_nullable boolean := (  -- It is NULL if the column is missing.
            SELECT NOT attnotnull FROM pg_attribute WHERE attrelid = relation AND attname = 'tenant'
        );
        has_orphans boolean;
    BEGIN
        CONTINUE WHEN NOT is_nullable;
        EXECUTE concat('ALTER TABLE ', relation, ' NO FORCE ROW LEVEL SECURITY');
        EXECUTE concat(
            'SELECT EXISTS (SELECT FROM ', relation, CASE WHEN is_nullable THEN ' WHERE tenant IS NULL' END, ')'
        ) INTO has_orphans;
        IF has_orphans AND owner IS NULL THEN
            RAISE invalid_parameter_value USING MESSAGE =
                concat('the table ', relation, ' has rows without a tenant; pass the tenant that gets them as owner');
        END IF;
        IF is_nullable IS NULL THEN
            EXECUTE concat('ALTER TABLE ', relation, ' ADD tenant text NOT NULL DEFAULT ', quote_nullable(owner));
        END IF;
        IF has_orphans AND relation = to_regclass('mesh_state') THEN
            EXECUTE concat(
                $$UPDATE mesh_state SET tenant = '{SERVICE_NAME}', expires_at = expires_at + interval '1 microsecond'
                WHERE (starts_with(key, '{RESERVED_PREFIX}') OR {IS_LEASE})$$,
                CASE WHEN is_nullable THEN ' AND tenant IS NULL' END
            );
        END IF;
        IF has_orphans AND is_nullable THEN
            EXECUTE concat('UPDATE ', relation, ' SET tenant = ', quote_literal(owner), ' WHERE tenant IS NULL');
        END IF;
        IF is_forced THEN
            EXECUTE concat('ALTER TABLE ', relation, ' FORCE ROW LEVEL SECURITY');
        END IF;
    END;
"""
# The second setting never exists, so it raises an error without a tenant. A function that raises would quadruple the
# CPU time of a scan, and a subquery would keep the planner from using an index on the tenant.
_REQUIRED_TENANT = f"coalesce({CURRENT_TENANT}, current_setting('{UNSELECTED}'))"
_ADD_POLICY = f"""
    DECLARE
        -- A string is compared as text, because a cast to its type could truncate the tenant's name.
        conversion text := (
            SELECT concat('::', format_type(atttypid, -1)) FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
            WHERE attrelid = relation AND attname = 'tenant' AND typcategory <> 'S'
        );
    BEGIN
        IF NOT EXISTS (
            SELECT FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
            WHERE adrelid = relation AND attname = 'tenant'
            AND (attgenerated <> '' OR strpos(pg_get_expr(adbin, adrelid), '''app.tenant''') > 0)
        ) THEN
            EXECUTE concat('ALTER TABLE ', relation, $$ ALTER tenant SET DEFAULT {CURRENT_TENANT}$$, conversion);
        END IF;
        -- Ours is restrictive, because permissive policies add up. Without a permissive one, no row would be visible.
        -- Until row-level security is enabled, the existing policies hide nothing, so they must not begin to.
        IF NOT EXISTS (
            SELECT FROM pg_policy JOIN pg_class ON pg_class.oid = polrelid
            WHERE polrelid = relation AND polpermissive AND (relrowsecurity OR polname = 'mesh_all')
        ) THEN
            EXECUTE concat('CREATE POLICY mesh_all ON ', relation, ' USING (true)');
        END IF;
        IF EXISTS (SELECT FROM pg_policy WHERE polrelid = relation AND polname = '{POLICY}') THEN
            EXECUTE concat('DROP POLICY {POLICY} ON ', relation);
        END IF;
        EXECUTE concat(
            'CREATE POLICY {POLICY} ON ', relation, ' AS RESTRICTIVE USING (tenant',
            CASE WHEN conversion IS NULL THEN '::text' END, $$ = {_REQUIRED_TENANT}$$, conversion, ')'
        );
        EXECUTE concat('ALTER TABLE ', relation, ' ENABLE ROW LEVEL SECURITY');
    END;
"""
