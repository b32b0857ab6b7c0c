"""The triggers that write changes of application tables to the change log. See `library_tables` for library tables.

Each table gets its own trigger function with the key columns hard-coded, because a generic function would have to
convert whole rows to JSON. The trigger function is owned by the role that migrates the application tables. The trigger
function passes only the row's key, as text, to `mesh_log_change`. `mesh_log_change` has the same owner as the change
log. As a result, code written by one role never runs with the other role's privileges.

The change log identifies an application table by its OID, so these entries cannot be mistaken for changes to a library
table. The OID is followed by a signature of the key columns' names and types, so that a key is never parsed as the
wrong type. A change log entry with an OID but no signature means that any row may have changed. Such an entry is
written when the table is truncated, or when its triggers are replaced or removed.
"""

from mesh_storage._features.changes.types import (
    OF_PARTITIONS,
    REPOSITORIES,
    ROWS,
    SIGNATURE,
    TRUNCATE,
    key_text,
    select_key_columns,
    select_table_oid,
)
from mesh_storage.errors import InvalidInputError
from mesh_storage.models.table_names import TABLES
from mesh_storage.schema.do_blocks import Operations, escape_literal, execute_block
from mesh_storage.schema.sql_helpers import literals


def watch_table(op: Operations, table: str) -> None:
    """Start logging all changes to an application table, so that `watch` and `changes.since` accept the table's name.

    Call it in a migration, also with `--sql`. It reads no rows, but waits for the table's writers, up to the
    migration's `lock_timeout` or else 5 s. After changing the primary key or a key column's name or type, call it
    again, or writes and watches fail.

    Args:
        op: Alembic's `op`.
        table: The table's key in `Base.metadata.tables`, such as `sites`, or `app.sites` if its model specifies a
            schema.

    Raises:
        InvalidInputError: The table is missing, a library table or a partition, or has no suitable primary key. See
            docs/watching.md.
        ConfigurationError: The role may not write to the change log.
        SchemaMismatchError: The library's schema is too old or not on the `search_path`.
    """
    if table in REPOSITORIES:
        raise InvalidInputError(
            f"{table} is a repository of mesh_storage; if an application table has the same name, qualify it with its "
            f"schema, as in app.{table}",
            field="table",
        )
    _execute(op, table, "SHARE ROW EXCLUSIVE", _CHECK, _CREATE)


def unwatch_table(op: Operations, table: str) -> None:
    """Stop logging changes to an application table. Active watches on the table get an error.

    Args:
        op: Alembic's `op`.
        table: The name as for `watch_table`. The table does not have to be watched.

    Raises:
        InvalidInputError: The table does not exist.
    """
    _execute(op, table, "ACCESS EXCLUSIVE", "", _DROP)


def _execute(op: Operations, table: object, lock: str, check: str, change: str) -> None:
    """Apply the change as a single DO block, so that it is atomic and also works in offline (`--sql`) mode."""
    if not isinstance(table, str) or not table:
        raise InvalidInputError("table must be the name of a table", field="table")
    statement = f"""
        DO $do$
        DECLARE
            given text := {escape_literal(table)};
            relation oid := {select_table_oid("given")};
            log_change oid := to_regprocedure('mesh_log_change(oid, text, text)');
            home oid := (SELECT pronamespace FROM pg_proc WHERE oid = log_change);
            path text := current_setting('search_path');
            patience text := current_setting('lock_timeout');
            former oid[];
            problem text;
            routine text;
            signature text;
            before text;
            after text;
            logs text;
            body text;
            step text;
        BEGIN
            -- Names are written in full from here on, and no function of others is called.
            PERFORM set_config('search_path', 'pg_catalog, pg_temp', true);
            IF relation IS NULL THEN
                RAISE invalid_parameter_value USING MESSAGE = 'there is no table ' || given;
            END IF;
            {check}
            PERFORM set_config('lock_timeout', CASE patience WHEN '0' THEN '{_LOCK_TIMEOUT}' ELSE patience END, true);
            EXECUTE 'LOCK TABLE ' || relation::regclass || ' IN {lock} MODE';
            PERFORM set_config('lock_timeout', patience, true);
            former := ARRAY(
                SELECT DISTINCT tgfoid FROM pg_trigger
                WHERE tgrelid = relation AND tgparentid = 0 AND tgname IN ('{ROWS}', '{OF_PARTITIONS}', '{TRUNCATE}')
            );
            {change}
            FOR step IN
                SELECT 'DROP FUNCTION ' || id::regprocedure FROM unnest(former) AS id
                WHERE NOT EXISTS (SELECT FROM pg_trigger WHERE tgfoid = id)
            LOOP
                EXECUTE step;
            END LOOP;
            IF log_change IS NOT NULL THEN
                EXECUTE 'SELECT ' || log_change::regproc || '($1, '''', '''')' USING relation;
            END IF;
            PERFORM set_config('search_path', path, true);
        END $do$
    """
    execute_block(op, statement)


_LOCK_TIMEOUT = "5s"
_CHECK = f"""
    IF log_change IS NULL THEN
        RAISE undefined_function USING MESSAGE =
            'changes of ' || given || ' cannot be logged: run mesh-storage upgrade first, and let the search_path '
            'of the migration contain the schema of mesh_storage';
    END IF;
    problem := (
        SELECT CASE
            WHEN relkind NOT IN ('r', 'p') THEN given || ' is no table'
            WHEN relispartition THEN given || ' is a partition: name the table that it belongs to'
            WHEN relnamespace = home AND relname IN ({literals(*TABLES)})
            THEN given || ' is a table of mesh_storage: what can be watched of these is watched already'
            WHEN NOT EXISTS (SELECT FROM {select_key_columns("relation")} AS part) THEN given || ' has no primary key'
            ELSE (
                SELECT given || ' has a key whose text is not the same in every session: '
                    || string_agg(attname || ' ' || known_as, ', ' ORDER BY place)
                FROM {select_key_columns("relation")} AS part WHERE NOT stable
            ) END
        FROM pg_class WHERE oid = relation
    );
    IF problem IS NOT NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = problem;
    END IF;
    IF NOT (has_schema_privilege(home, 'USAGE') AND has_function_privilege(log_change, 'EXECUTE')) THEN
        RAISE insufficient_privilege USING MESSAGE =
            current_user || ' may not log changes; the owner of the tables of mesh_storage must run: GRANT EXECUTE ON '
            'FUNCTION ' || log_change::regprocedure || ' TO ' || quote_ident(current_user);
    END IF;
"""
_ATTACH = f"""
    step := coalesce(
        (SELECT tgname FROM pg_trigger WHERE tgrelid = relation AND tgparentid = 0 AND tgname = '{ROWS}'),
        (SELECT CASE relkind WHEN 'p' THEN '{OF_PARTITIONS}' ELSE '{ROWS}' END FROM pg_class WHERE oid = relation)
    );
    EXECUTE 'CREATE OR REPLACE TRIGGER ' || step || ' AFTER INSERT OR DELETE OR UPDATE ON ' || relation::regclass
        || ' FOR EACH ROW EXECUTE FUNCTION ' || routine || '(' || quote_literal(signature) || ')';
    EXECUTE 'CREATE OR REPLACE TRIGGER {TRUNCATE} AFTER TRUNCATE ON ' || relation::regclass
        || ' FOR EACH STATEMENT EXECUTE FUNCTION ' || routine || '(' || quote_literal(signature) || ')';
    EXECUTE 'ALTER TABLE ' || relation::regclass
        || ' ENABLE ALWAYS TRIGGER ' || step || ', ENABLE ALWAYS TRIGGER {TRUNCATE}';
"""
"""PL/pgSQL that creates the change log triggers on one table. It reads the PL/pgSQL variables `relation` (the table),
`routine` (the trigger function) and `signature` (the signature of the key columns)."""
# A write to a partition fires the parent table's triggers. The change is logged under the root table, because watchers
# watch the root table. The result of `mesh_log_change` is assigned to the unused variable `number`, because PERFORM
# would be slower.
_CREATE = f"""
    SELECT {SIGNATURE}, {key_text("OLD")}, {key_text("NEW")} INTO signature, before, after
    FROM {select_key_columns("relation")} AS part;
    logs := 'number := ' || log_change::regproc || (
        SELECT CASE relkind WHEN 'p' THEN '(pg_partition_root(TG_RELID), ' ELSE '(TG_RELID, ' END
        FROM pg_class WHERE oid = relation
    );
    body := $$
        DECLARE number bigint;
        BEGIN
            IF TG_OP = 'TRUNCATE' THEN
                $$ || logs || $$'', '');
                RETURN NULL;
            END IF;
            IF TG_OP = 'DELETE' OR TG_OP = 'UPDATE' AND $$ || before || ' <> ' || after || $$ THEN
                $$ || logs || quote_literal('.' || signature) || ', ' || before || $$);
            END IF;
            IF TG_OP <> 'DELETE' THEN
                $$ || logs || quote_literal('.' || signature) || ', ' || after || $$);
            END IF;
            RETURN NULL;
        END
    $$;
    -- Two that are called the same do the same, whatever becomes of the tables.
    routine := (
        SELECT quote_ident(nspname) || '.mesh_watch_' || md5(relname || body)
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE pg_class.oid = relation
    );
    EXECUTE 'CREATE OR REPLACE FUNCTION ' || routine || '() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER '
        'SET search_path = pg_catalog, pg_temp AS ' || quote_literal(body);
    FOR step IN
        SELECT 'REVOKE ALL ON FUNCTION ' || routine || '() FROM '
            || CASE grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(grantee)) END
        FROM pg_proc CROSS JOIN aclexplode(coalesce(proacl, acldefault('f', proowner)))
        WHERE pg_proc.oid = (routine || '()')::regprocedure AND grantee <> proowner
    LOOP
        EXECUTE step;
    END LOOP;
    {_ATTACH}
"""
_DROP = """
    FOR step IN
        SELECT 'DROP TRIGGER ' || quote_ident(tgname) || ' ON ' || relation::regclass FROM pg_trigger
        WHERE tgrelid = relation AND tgfoid = ANY(former)
    LOOP
        EXECUTE step;
    END LOOP;
"""
_LIBRARY_SCHEMA = "(SELECT relnamespace FROM pg_class WHERE oid = to_regclass('mesh_changes'))"
# Select the tables that write to this schema's change log, each with the names of its ENABLE ALWAYS triggers.
_WATCHED = f"""(
    SELECT tgrelid, tgfoid, encode(btrim(tgargs, '\\x00'), 'escape') AS signature,
        array_agg(replace(tgname, '{OF_PARTITIONS}', '{ROWS}')) FILTER (WHERE tgenabled = 'A') AS firing
    FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
    WHERE tgname IN ('{ROWS}', '{OF_PARTITIONS}', '{TRUNCATE}') AND tgparentid = 0 AND strpos(
        prosrc, (SELECT quote_ident(nspname) FROM pg_namespace WHERE oid = {_LIBRARY_SCHEMA}) || '.mesh_log_change('
    ) > 0
    GROUP BY tgrelid, tgfoid, tgargs
)"""
BROKEN = f"""
    SELECT concat('trigger ', name, ' on ', tgrelid::regclass)
    FROM {_WATCHED} AS watched CROSS JOIN (VALUES ('{ROWS}'), ('{TRUNCATE}')) AS expected (name)
    WHERE name <> ALL(coalesce(firing, '{{}}'))
"""
"""Selects the triggers that are missing or disabled. A table that has neither trigger is treated as not watched."""
REPAIR = f"""
    DO $do$
    DECLARE relation oid; routine text; signature text; step text;
    BEGIN
        FOR relation, routine, signature IN
            SELECT tgrelid, tgfoid::regproc, watched.signature FROM {_WATCHED} AS watched
            WHERE coalesce(cardinality(firing), 0) < 2
        LOOP {_ATTACH} END LOOP;
    END $do$
"""
"""Recreates and enables the missing or disabled triggers of watched application tables."""
MOVED_SCHEMA = """(
    SELECT relnamespace, nspname, prosrc FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
    JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE tgrelid = to_regclass('mesh_state') AND tgname = 'mesh_state_version'
    -- The name may have been quoted under another value of quote_all_identifiers.
    AND strpos(replace(prosrc, '"', ''), replace(quote_literal(nspname || '.mesh_version_seq'), '"', '')) = 0
)"""
"""Selects the library's schema and the source of a trigger function, if that source names another schema."""
FOLLOW_SCHEMA = f"""
    DO $do$
    DECLARE step text;
    BEGIN
        FOR step IN
            SELECT DISTINCT replace(
                pg_get_functiondef(tgfoid), former || '.mesh_log_change(', quote_ident(nspname) || '.mesh_log_change('
            )
            FROM {MOVED_SCHEMA} AS moved, pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid,
                substring(pg_proc.prosrc, 'number := (.*?)[.]mesh_log_change[(]') AS former
            WHERE tgname IN ('{ROWS}', '{OF_PARTITIONS}') AND pg_has_role(proowner, 'USAGE')
            AND strpos(moved.prosrc, quote_literal(former || '.mesh_version_seq')) > 0
            -- Another installation may have taken the former name.
            AND (pronamespace = moved.relnamespace OR NOT EXISTS (
                SELECT FROM pg_tables WHERE quote_ident(schemaname) = former AND tablename = 'mesh_changes'
            ))
        LOOP EXECUTE step; END LOOP;
    END $do$
"""
"""Points watched tables at the library's renamed schema. It must run while the library's functions have the old name.
"""
NAMES = f"""
    SELECT DISTINCT nspname || '.' || relname FROM {_WATCHED} AS watched
    JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_namespace ON pg_namespace.oid = relnamespace ORDER BY 1
"""
"""Selects the names of the watched application tables, in the form that `unwatch_table` accepts."""
