"""Check that a database of the legacy Go service can be migrated, before anything is changed."""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

import psycopg
import sqlalchemy
import sqlalchemy.exc

from mesh_storage.errors import ConflictError
from mesh_storage.schema.sql_helpers import column, execute, rows
from mesh_storage.schema.table_lookup import COLLISION_HINT

type Tables = Mapping[str, Mapping[str, str]]
"""Maps each table to its column definitions in `CREATE TABLE` syntax, which may include a `PRIMARY KEY` entry."""
type Checks = Mapping[str, Mapping[str, str]]
"""Maps each table to its check constraints, given as column name and SQL condition."""
type Indexes = Mapping[str, tuple[str, str, bool]]
"""Maps each index name to its table, its columns, and whether the index is unique."""

LISTED = 10
"""Maximum number of rows listed for each violated rule. The reported total counts all violating rows."""

_TYPES = {
    "timestamp": "timestamp without time zone",
    "timestamptz": "timestamp with time zone",
    "decimal": "numeric",
}
_TEXT = ("text", "character varying", "character")

# See `pg_class.relkind` for the meaning of the relation kinds.
_UNSUITABLE = """
    SELECT name, reason FROM unnest(%(names)s::text[]) AS name JOIN pg_class ON pg_class.oid = to_regclass(name),
    LATERAL (VALUES
        (relkind = 'p', 'it is partitioned, and no index can be built on it concurrently'),
        (relkind = 'v', 'it is a view, not a table'),
        (relkind = 'm', 'it is a materialized view, not a table'),
        (relkind = 'f', 'it is a foreign table'),
        (relispartition, 'it is a partition of another table'),
        (EXISTS (SELECT FROM pg_inherits WHERE inhparent = pg_class.oid) AND relkind = 'r',
         'other tables inherit from it: ' || (SELECT string_agg(inhrelid::regclass::text, ', ' ORDER BY 1)
                                              FROM pg_inherits WHERE inhparent = pg_class.oid)),
        (EXISTS (SELECT FROM pg_inherits WHERE inhrelid = pg_class.oid) AND NOT relispartition,
         'it inherits from another table'),
        (EXISTS (SELECT FROM pg_attribute WHERE attrelid = pg_class.oid AND attgenerated <> ''
                 AND attname IN ('created', 'updated', 'timestamp')), 'a column that gets a default is generated'),
        (NOT pg_has_role(relowner, 'USAGE'),
         concat('it is owned by ', pg_get_userbyid(relowner), ', and ', current_user, ' may not alter it')),
        (row_security_active(pg_class.oid) AND relkind IN ('r', 'p'),
         concat('its row level security hides rows from ', current_user))
    ) AS found (holds, reason)
    WHERE holds ORDER BY name, reason
"""
_ON_DELETE = """
    SELECT concat('trigger ', tgname) AS name FROM pg_trigger
    WHERE tgrelid = to_regclass('mesh_consensus_log') AND NOT tgisinternal AND tgenabled IN ('O', 'A')
    AND tgtype & 8 <> 0
    AND (tgtype & 1 = 0 OR EXISTS (SELECT FROM mesh_consensus_log GROUP BY index HAVING count(*) > 1))
    UNION ALL
    SELECT concat('rule ', rulename) FROM pg_rewrite
    WHERE ev_class = to_regclass('mesh_consensus_log') AND ev_type = '4' AND ev_enabled IN ('O', 'A')
    ORDER BY name
"""
# For a column with a domain type, compare the domain's base type.
_COLUMNS = """
    SELECT attname, CASE typtype WHEN 'd' THEN format_type(typbasetype, typtypmod)
                                 ELSE format_type(atttypid, atttypmod) END,
           attnotnull OR typnotnull, atthasdef OR attidentity <> '' OR typdefault IS NOT NULL
    FROM pg_attribute JOIN pg_type ON pg_type.oid = atttypid
    WHERE attrelid = to_regclass(%s) AND attnum > 0 AND NOT attisdropped
"""
_DEPENDENTS = r"""
    SELECT DISTINCT relname, attname, pg_describe_object(depend.classid, depend.objid, depend.objsubid)
    FROM pg_depend AS depend
    JOIN pg_class ON pg_class.oid = depend.refobjid AND depend.refclassid = 'pg_class'::regclass
    JOIN pg_attribute ON attrelid = pg_class.oid AND attnum = depend.refobjsubid
    WHERE pg_class.oid IN (SELECT to_regclass(name) FROM unnest(%(names)s::text[]) AS name)
    AND attname = ANY(%(columns)s::text[])
    AND (
        depend.classid IN ('pg_rewrite'::regclass, 'pg_policy'::regclass, 'pg_trigger'::regclass,
                           'pg_proc'::regclass, 'pg_publication_rel'::regclass)
        OR depend.classid = 'pg_attrdef'::regclass AND depend.objid IN (
            SELECT oid FROM pg_attrdef WHERE adrelid = attrelid AND adnum <> attnum
        )
        OR depend.classid = 'pg_class'::regclass AND depend.objid IN (
            SELECT indexrelid FROM pg_index WHERE indrelid = attrelid
            AND concat(pg_get_expr(indexprs, indrelid), ' ', pg_get_expr(indpred, indrelid))
                ~ concat('\m', attname, '\M')
        )
    )
    AND NOT (%(but_policies)s AND depend.classid = 'pg_policy'::regclass AND EXISTS (
        SELECT FROM pg_policy WHERE pg_policy.oid = depend.objid AND polrelid = attrelid
    ))
    ORDER BY 1, 2, 3
"""
_INDEXES = """
    SELECT name, CASE WHEN indexrelid IS NULL THEN 'another kind of relation' ELSE concat(
        CASE WHEN indisunique THEN 'UNIQUE ' END, 'INDEX ON ', CAST(CAST(indrelid AS regclass) AS text),
        regexp_replace(pg_get_indexdef(indexrelid), '^.*? USING', ' USING'),
        CASE WHEN NOT indimmediate THEN ' DEFERRABLE' END
    ) END
    FROM unnest(%(names)s::text[]) AS name JOIN pg_class ON pg_class.oid = to_regclass(name)
    LEFT JOIN pg_index ON indexrelid = pg_class.oid
    ORDER BY name
"""
# Event triggers filter by command tag, so this mapping has one test statement for each tag. The statements must run in
# order, because each statement depends on the previous statement.
_TRIALS = {
    "CREATE TABLE": "CREATE TABLE mesh_storage_trial (trial integer)",
    "ALTER TABLE": "ALTER TABLE mesh_storage_trial ALTER COLUMN trial SET DEFAULT 1",
    "CREATE INDEX": "CREATE INDEX mesh_storage_trial_idx ON mesh_storage_trial (trial)",
    "DROP INDEX": "DROP INDEX IF EXISTS mesh_storage_trial_idx",
}
_WIDENED_COLUMNS = {
    (name, "character varying(64)", "character varying(255)") for name in ("from_node", "to_node", "node_id")
}
"""The columns that a migration widens, with their old and new types. A column may still have the wider type after an
interrupted downgrade."""


class _Column(NamedTuple):
    type: str
    not_null: bool
    filled: bool


def check(
    connection: sqlalchemy.Connection,
    tables: Tables,
    checks: Checks,
    indexes: Indexes,
    *,
    new_tables: Sequence[str],
    shape: bool,
    times: bool,
) -> None:
    """Find all problems that would make the migrations fail, without changing the database.

    Args:
        connection: A connection to the database.
        tables: The table definitions that the first revision expects.
        checks: The check constraints that later revisions add.
        indexes: The indexes that the migrations create. An existing index with the same name must have the same
            definition, but may be invalid.
        new_tables: The tables that the migrations create.
        shape: True if the tables have never been migrated, in which case they must match `tables`.
        times: True if the types of the `created` and `updated` columns still have to be changed.

    Raises:
        ConflictError: Problems were found. The message lists each problem with its table, row key and reason.
    """
    problems = [*_environment_problems(connection, [*tables])]
    may_collide = False
    for table, definitions in tables.items():
        if columns := _columns(connection, table):
            if shape and (differences := [*_shape(connection, table, definitions, columns)]):
                problems += differences
                may_collide = True
            rules = _rules(table, definitions, checks.get(table, {}), columns)
            problems += _broken_rows(connection, table, rules, definitions)
    # Find DELETE triggers and rules that would fire when stale log entries are moved. Row-level triggers matter only if
    # there are stale entries.
    if new_tables and _columns(connection, "mesh_consensus_log").keys() >= {"term", "index"}:
        problems += [
            f"table mesh_consensus_log: {name} fires on DELETE, which moves stale entries; disable it for the upgrade"
            for name in column(connection, _ON_DELETE)
        ]
    if times:
        with_times = {name: ("created", "updated") for name in tables if "created" in tables[name]}
        problems += _dependents(connection, with_times)
    problems += _other_indexes(connection, indexes)
    for table in new_tables:
        # An interrupted downgrade can leave the library's table for stale log entries behind. That table is recognized
        # by its `set_aside_at` column.
        if (columns := _columns(connection, table)) and "set_aside_at" not in columns:
            problems.append(f"table {table}: it already exists")
            may_collide = True
    if problems:
        listed = "\n".join(f"- {problem}" for problem in problems)
        hint = f"{COLLISION_HINT}. " if may_collide else ""
        raise ConflictError(
            f"the database violates the schema of mesh_storage; nothing was changed. {hint}"
            f"Fix the following and run the upgrade again:\n{listed}"
        )


def check_dependents(connection: sqlalchemy.Connection, columns: Mapping[str, Sequence[str]]) -> None:
    """Raise an error if other objects prevent changing the types of these columns.

    Policies on the same table are ignored, because `ops.without_policies` drops and recreates them.
    """
    if problems := _dependents(connection, columns, but_policies=True):
        listed = "\n".join(f"- {problem}" for problem in problems)
        raise ConflictError(
            f"drop the following objects, run the same command again, and recreate them afterwards:\n{listed}"
        )


def _environment_problems(connection: sqlalchemy.Connection, tables: list[str]) -> Iterator[str]:
    """Yield the tables that cannot be migrated, the current role's missing privileges, and event trigger rejections."""
    yield from (f"table {table}: {reason}" for table, reason in rows(connection, _UNSUITABLE, names=tables))
    query = "SELECT current_schema(), current_user, has_schema_privilege(current_schema(), 'CREATE')"
    ((namespace, role, may_create),) = rows(connection, query)
    if may_create:
        yield from _event_triggers(connection)
    else:
        yield f"schema {namespace}: {role} may not create tables there (GRANT CREATE ON SCHEMA)"


def _event_triggers(connection: sqlalchemy.Connection) -> Iterator[str]:
    """Try each kind of migration statement on a scratch table, to find out whether an event trigger rejects it."""
    query = "SELECT evtname FROM pg_event_trigger WHERE evtenabled IN ('O', 'A') AND evtevent <> 'login' ORDER BY 1"
    triggers = ", ".join(column(connection, query))
    if not triggers:
        return
    trials = connection.begin_nested()
    for tag, statement in _TRIALS.items():
        try:
            with connection.begin_nested():
                execute(connection, statement)
        except sqlalchemy.exc.DBAPIError as error:
            reason = error.orig.diag.message_primary if isinstance(error.orig, psycopg.Error) else error
            yield f"{tag} is rejected ({reason}); event triggers: {triggers}"
            if tag == "CREATE TABLE":
                break
    trials.rollback()


def _columns(connection: sqlalchemy.Connection, table: str) -> dict[str, _Column]:
    return {name: _Column(*facts) for name, *facts in rows(connection, _COLUMNS, table)}


def _type(definition: str) -> str:
    """Return the type in a column definition under PostgreSQL's canonical name."""
    word = definition.split(maxsplit=1)[0]
    return _TYPES.get(word, word.replace("varchar", "character varying"))


def _is_comparable(one: str, other: str) -> bool:
    kinds = {one.partition("(")[0], other.partition("(")[0]}
    return len(kinds) == 1 or kinds <= {*_TEXT}


def _is_not_null(definition: str) -> bool:
    return "NOT NULL" in definition or "PRIMARY KEY" in definition


def _key(definitions: Mapping[str, str]) -> list[str]:
    if "PRIMARY KEY" in definitions:
        return [name.strip() for name in definitions["PRIMARY KEY"].strip("()").split(",")]
    return [name for name, definition in definitions.items() if "PRIMARY KEY" in definition]


def _shape(
    connection: sqlalchemy.Connection, table: str, definitions: Mapping[str, str], columns: Mapping[str, _Column]
) -> Iterator[str]:
    """Yield the differences between a table and its expected definition that the migrations will not fix."""
    constraints = [f"PRIMARY KEY ({', '.join(_key(definitions))})"]
    for name, definition in definitions.items():
        if name == "PRIMARY KEY":
            continue
        expected = _type(definition)
        if name not in columns:
            yield f"table {table}: column {name} ({expected}) is missing"
        elif columns[name].type != expected and (name, expected, columns[name].type) not in _WIDENED_COLUMNS:
            yield f"table {table}: column {name} is of type {columns[name].type}, not {expected}"
        elif columns[name].not_null != (_is_not_null(definition) or name in _key(definitions)):
            yield f"table {table}: column {name} is {'' if columns[name].not_null else 'not '}NOT NULL"
        if "UNIQUE" in definition:
            constraints.append(f"UNIQUE ({name})")
        if "REFERENCES nodes" in definition:
            constraints.append(f"FOREIGN KEY ({name}) REFERENCES nodes(node_id) ON UPDATE CASCADE ON DELETE CASCADE")
    for name, added in columns.items():
        if name not in definitions and added.not_null and not added.filled:
            yield f"table {table}: column {name} is NOT NULL without a default, so no row could be inserted"
    query = "SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = to_regclass(%s)"
    existing = column(connection, query, table)
    yield from (
        f"table {table}: constraint {constraint} is missing" for constraint in constraints if constraint not in existing
    )


def _rules(
    table: str, definitions: Mapping[str, str], checks: Mapping[str, str], columns: Mapping[str, _Column]
) -> dict[str, str]:
    """Return the SQL conditions that each existing row must satisfy, keyed by a description of the violation.

    A condition is omitted if the column definition already enforces it, or if it uses a column that is missing or has
    an incompatible type.
    """
    rules = {f"violates {table}_{name}_check, {rule}": rule for name, rule in checks.items()}
    for name, definition in definitions.items():
        if name not in columns:
            continue
        expected = _type(definition)
        if _is_not_null(definition) and not columns[name].not_null:
            rules[f"{name} is null"] = f"{name} IS NOT NULL"
        if expected.startswith("character varying(") and columns[name].type != expected:
            length = expected.removeprefix("character varying(").removesuffix(")")
            rules[f"{name} is longer than {length} characters"] = f"char_length({name}) <= {length}"
    unusable = [
        name
        for name, definition in definitions.items()
        if name != "PRIMARY KEY" and not (name in columns and _is_comparable(columns[name].type, _type(definition)))
    ]
    return {
        reason: rule for reason, rule in rules.items() if not any(re.search(rf"\b{name}\b", rule) for name in unusable)
    }


def _broken_rows(
    connection: sqlalchemy.Connection, table: str, rules: Mapping[str, str], definitions: Mapping[str, str]
) -> Iterator[str]:
    """Yield the rows that violate a rule, in one pass over the table."""
    if not rules:
        return
    key = " || ', ' || ".join(f"'{name}=' || quote_nullable({name})" for name in _key(definitions))
    cases = ", ".join(f"CASE WHEN NOT ({rule}) THEN {number} END" for number, rule in enumerate(rules.values()))
    any_broken = " OR ".join(f"NOT ({rule})" for rule in rules.values())
    query = f"""
        WITH refused AS MATERIALIZED (
            SELECT {key} AS key, array_remove(ARRAY[{cases}], NULL) AS rules FROM {table} WHERE {any_broken}
        ), numbered AS (
            SELECT rule, key, count(*) OVER (PARTITION BY rule) AS total,
                   row_number() OVER (PARTITION BY rule ORDER BY key) AS position
            FROM refused, unnest(rules) AS rule
        )
        SELECT rule, total, array_agg(key ORDER BY position) FROM numbered WHERE position <= {LISTED}
        GROUP BY rule, total ORDER BY rule
    """
    for rule, total, keys in rows(connection, query):
        yield from (f"table {table}, row {row}: {list(rules)[rule]}" for row in keys)
        if total > len(keys):
            yield f"table {table}: {total - len(keys)} more rows, {total} in total: {list(rules)[rule]}"


def _dependents(
    connection: sqlalchemy.Connection, columns: Mapping[str, Sequence[str]], *, but_policies: bool = False
) -> list[str]:
    """Return the objects that prevent changing a column's type: views, rules, policies, triggers and functions.

    Generated columns and expression indexes that use the column are also returned. After the type change, an expression
    on a timestamp column would depend on the session's time zone. Any other expression would have to be recomputed
    while the table is locked.
    """
    names = [*{*chain.from_iterable(columns.values())}]
    dependents = rows(connection, _DEPENDENTS, names=[*columns], columns=names, but_policies=but_policies)
    return [
        f"table {table}: the type of column {name} cannot be changed because of {by}" for table, name, by in dependents
    ]


def _other_indexes(connection: sqlalchemy.Connection, indexes: Indexes) -> Iterator[str]:
    """Yield existing objects that have the name of a library index but a different definition."""
    for name, definition in rows(connection, _INDEXES, names=[*indexes]):
        table, columns, unique = indexes[name]
        expected = f"{'UNIQUE ' if unique else ''}INDEX ON {table} USING btree ({columns})"
        # PostgreSQL quotes some identifiers, so ignore the quotes.
        if definition.replace('"', "") != expected.replace('"', ""):
            yield f"table {table}: {name} already exists as {definition}, not as {expected}"
