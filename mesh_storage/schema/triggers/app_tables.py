"""The triggers that log the changes of a service's own tables, as those of changes.py do for ours.

Each table has a function of its own, which knows the columns of its key: a common one would have to turn whole rows
into JSON. It belongs to whoever migrates the service's tables, and hands no more than the text of a key on to
`mesh_log_change`, which belongs to the owner of the log. So neither runs what the other has written.

In the log, a table is its OID, so nobody can make up a change of ours there. Behind it is what stands for the names and
types of the key's columns, so that no key is ever read as one of another type. The OID alone says that everything may
have changed: the table was truncated, or its changes are logged in another way from there on.
"""

from __future__ import annotations

import re
from typing import Protocol

import psycopg
import sqlalchemy.exc

from mesh_storage.changefeed.log_format import (
    OF_PARTITIONS,
    REPOSITORIES,
    ROWS,
    SIGNATURE,
    TRUNCATE,
    found,
    key,
    key_text,
)
from mesh_storage.errors import ConfigurationError, InvalidInputError, MeshStorageError, SchemaMismatchError
from mesh_storage.models.table_names import TABLES
from mesh_storage.schema.sql_helpers import literals


class Operations(Protocol):
    """Alembic's `op`."""

    def execute(self, sqltext: str, /) -> None:
        """Execute a statement, or write it down."""
        ...


def watch_table(op: Operations, table: str) -> None:
    """Log all changes of a service's own table from now on, so that `watch` and `changes.since` take its name.

    Call it in a migration of the service, with `--sql` too. It reads no row, and waits for transactions that write the
    table: 5 seconds, or as the migration's `lock_timeout` says. A migration that changes the primary key, a name or a
    type of its columns must call it again: otherwise writes fail, or watches.

    Args:
        op: Alembic's `op`.
        table: The name as in `Base.metadata.tables`: `sites`, or `app.sites` if its model names a schema.

    Raises:
        InvalidInputError: There is no such table, it is one of ours or a partition, or it has no primary key, or one of
            a type whose text is not the same in every session, such as float, bytea, interval or money.
        ConfigurationError: This role may not log changes; says what to run.
        SchemaMismatchError: The schema of mesh_storage is older than this version, or not in the `search_path`.
    """
    if table in REPOSITORIES:
        raise InvalidInputError(
            f"{table} is a repository of mesh_storage; if a table of your own is called so, name its schema too, as in "
            f"app.{table}",
            field="table",
        )
    _execute(op, table, "SHARE ROW EXCLUSIVE", _CHECK, _MAKE)


def unwatch_table(op: Operations, table: str) -> None:
    """Log the changes of a table no longer. Whoever watches it gets an error.

    Args:
        op: Alembic's `op`.
        table: The name, as for `watch_table`. It need not be watched.

    Raises:
        InvalidInputError: There is no such table.
    """
    _execute(op, table, "ACCESS EXCLUSIVE", "", _DROP)


def _execute(op: Operations, table: object, lock: str, check: str, change: str) -> None:
    """Execute one statement, which changes everything or nothing, also where the SQL of a migration is only written."""
    if not isinstance(table, str) or not table:
        raise InvalidInputError("table must be the name of a table", field="table")
    statement = f"""
        DO $do$
        DECLARE
            given text := {_literal(table)};
            relation oid := {found("given")};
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
    try:
        op.execute(statement)
    except sqlalchemy.exc.DBAPIError as error:
        refused = error.orig
        if (
            not isinstance(refused, psycopg.Error)
            or refused.diag.source_function != "exec_stmt_raise"
            or refused.sqlstate not in _REFUSALS
        ):
            raise
        raise _REFUSALS[refused.sqlstate](refused.diag.message_primary) from error


def _literal(text: str) -> str:
    """Return text as SQL in which nobody, such as SQLAlchemy, finds a parameter or a quote."""
    return f"""E'{re.sub(r"[^A-Za-z0-9_. -]", lambda match: f"{chr(92)}U{ord(match[0]):08X}", text)}'"""


_LOCK_TIMEOUT = "5s"
_REFUSALS: dict[str, type[MeshStorageError]] = {
    "22023": InvalidInputError,  # invalid_parameter_value
    "42501": ConfigurationError,  # insufficient_privilege
    "42883": SchemaMismatchError,  # undefined_function
}
"""What the statements raise themselves."""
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
            WHEN NOT EXISTS (SELECT FROM {key("relation")} AS part) THEN given || ' has no primary key'
            ELSE (
                SELECT given || ' has a key whose text is not the same in every session: '
                    || string_agg(attname || ' ' || known_as, ', ' ORDER BY place)
                FROM {key("relation")} AS part WHERE NOT stable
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
"""Puts the triggers on the table `relation`, given the function `routine` and what stands for the key."""
# A partition fires the triggers of its table, which is what the log and its readers know. A number is assigned, though
# nobody reads it, since PERFORM would take longer.
_MAKE = f"""
    SELECT {SIGNATURE}, {key_text("OLD")}, {key_text("NEW")} INTO signature, before, after
    FROM {key("relation")} AS part;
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
_HOME = "(SELECT relnamespace FROM pg_class WHERE oid = to_regclass('mesh_changes'))"
# Those of the log in this schema, each with the names of its triggers that fire for every writer.
_WATCHED = f"""(
    SELECT tgrelid, tgfoid, encode(btrim(tgargs, '\\x00'), 'escape') AS signature,
        array_agg(replace(tgname, '{OF_PARTITIONS}', '{ROWS}')) FILTER (WHERE tgenabled = 'A') AS firing
    FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid
    WHERE tgname IN ('{ROWS}', '{OF_PARTITIONS}', '{TRUNCATE}') AND tgparentid = 0 AND strpos(
        prosrc, (SELECT quote_ident(nspname) FROM pg_namespace WHERE oid = {_HOME}) || '.mesh_log_change('
    ) > 0
    GROUP BY tgrelid, tgfoid, tgargs
)"""
BROKEN = f"""
    SELECT concat('trigger ', name, ' on ', tgrelid::regclass)
    FROM {_WATCHED} AS watched CROSS JOIN (VALUES ('{ROWS}'), ('{TRUNCATE}')) AS expected (name)
    WHERE name <> ALL(coalesce(firing, '{{}}'))
"""
"""Selects the triggers that are missing or disabled; a table that has neither counts as not watched."""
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
"""Puts these right."""
NAMES = f"""
    SELECT DISTINCT nspname || '.' || relname FROM {_WATCHED} AS watched
    JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_namespace ON pg_namespace.oid = relnamespace ORDER BY 1
"""
"""Selects the names of the tables, as `unwatch_table` takes them."""
