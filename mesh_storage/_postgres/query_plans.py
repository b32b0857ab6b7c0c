"""Force a query plan, with planner settings and conditions that leave only one index.

docs/architecture.md explains the rule.

The commands that apply and restore the settings travel in the pipeline of one statement. The settings therefore never
reach other SQL, and no connection has to remember whether it has them.
"""

import json
from collections.abc import Sequence
from functools import cache
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import array

from mesh_storage._postgres.statement import Plan, Statement
from mesh_storage.models.table_names import LOG, SINCE

_SORTS = ("enable_sort", "enable_incremental_sort")
DISABLED = ("enable_seqscan", *_SORTS, "jit")
"""The settings that are turned off. A scan or a sort without an alternative still runs, but its cost triggers JIT."""
_SAVED = "mesh_storage.saved_settings"
# A policy may have a better index than the listing. The planner can tell, unless it takes the table for almost empty.
_MAY_SORT = (
    "row_security_active('{0}') AND (SELECT reltuples NOT BETWEEN 0 AND 99 FROM pg_class WHERE oid = '{0}'::regclass)"
)
_ON_WORKERS = frozenset({"mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes"})

type Commands = Sequence[bytes]


def _build_assignments(values: dict[str, str], source: str = "") -> bytes:
    assignments = ", ".join(f"set_config('{name}', {value}, true)" for name, value in values.items())
    return f"SELECT {assignments}{source}".encode()


def _choose_values(listed_tables: frozenset[str], *, is_generic: bool) -> tuple[dict[str, str], str]:
    """Return the SQL for the value of each setting, and the FROM clause that the values refer to."""
    values: dict[str, str] = dict.fromkeys(DISABLED, "'off'")
    if not listed_tables:
        return values, ""
    values |= {name: f"CASE WHEN may_sort THEN current_setting('{name}') ELSE 'off' END" for name in _SORTS}
    # The server expects `LIMIT $1` to read a tenth of the table, and would plan each call again.
    usual = "'force_generic_plan'" if is_generic else "current_setting('plan_cache_mode')"
    # A cached plan would serve all tenants, whatever their sizes are.
    values["plan_cache_mode"] = f"CASE WHEN may_sort THEN 'force_custom_plan' ELSE {usual} END"
    # Behind a pooler, this is planned for every call. OFFSET keeps the planner from copying it into each value.
    may_sort = " OR ".join(_MAY_SORT.format(table) for table in sorted(listed_tables))
    return values, f" FROM (SELECT {may_sort} OFFSET 0) AS listing (may_sort)"


def _build_for_workers(value: str) -> Commands:
    """Return the commands that Citus repeats on each worker that the transaction uses."""
    # A tenant's listener may have turned propagation on, and rely on it for the rest of the transaction.
    setting, saved = "citus.propagate_set_commands", "mesh_storage.saved_propagation"
    return (
        _build_assignments({saved: f"current_setting('{setting}')", setting: "'local'"}),
        *(f"SET LOCAL {name} TO {value}".encode() for name in DISABLED),
        _build_assignments({setting: f"current_setting('{saved}')"}),
    )


class Wrapping(NamedTuple):
    """The commands to send before and after a statement, inside a transaction and in autocommit mode."""

    in_transaction: tuple[Commands, Commands]
    alone: tuple[Commands, Commands]
    frequent: Commands
    """The commands that are worth preparing."""
    is_temporary: bool
    """Whether the commands are needed only until the server caches the plan."""


@cache
def _build_wrapping(
    listed_tables: frozenset[str], *, is_generic: bool, on_workers: bool, is_temporary: bool
) -> Wrapping:
    values, source = _choose_values(listed_tables, is_generic=is_generic)
    current = ", ".join(f"current_setting('{name}')" for name in values)
    apply = _build_assignments({_SAVED: f"concat_ws(' ', {current})"} | values, source)
    restore = _build_assignments(
        {name: f"split_part(current_setting('{_SAVED}'), ' ', {n})" for n, name in enumerate(values, 1)}
    )
    if not on_workers:
        unsaved = _build_assignments(values, source)  # The end of the transaction restores the settings.
        return Wrapping(((apply,), (restore,)), ((unsaved,), ()), (apply, restore, unsaved), is_temporary)
    disable = _build_for_workers("off")
    in_transaction = (apply, *disable), (*_build_for_workers("DEFAULT"), restore)
    alone = (b"BEGIN", *disable), (b"COMMIT",)  # Citus passes on settings only in a transaction block.
    return Wrapping(in_transaction, alone, (apply, restore), is_temporary=False)


IS_NEEDED_AND_ALLOWED = f"""
    SELECT NOT ({" AND ".join(f"current_setting('{name}') = 'off'" for name in DISABLED)})
    AND has_function_privilege('public', 'set_config(text, text, boolean)', 'EXECUTE')
    AND has_table_privilege('public', 'pg_trigger', 'SELECT') AND has_table_privilege('public', 'pg_class', 'SELECT')
    AND has_table_privilege('public', 'pg_constraint', 'SELECT') AND has_table_privilege('public', 'pg_index', 'SELECT')
    AND has_table_privilege('public', 'pg_attrdef', 'SELECT')
    AND has_table_privilege('public', 'pg_attribute', 'SELECT')
""".encode()
"""Selects whether the session lacks the settings, and every role can apply them and run `INSPECT`."""
TRIGGER_FUNCTIONS = (
    *(f"{table}_log" for table in SINCE),
    *("mesh_log_change", "mesh_node_lost", "mesh_version", "mesh_entry_version", "mesh_delivery_seq"),
    *("mesh_changes_begin", "mesh_changes_keep", "mesh_changes_lost", "mesh_ambiguous_state"),
)
_FIRST_USER_OID = 16384
# The bits of `tgtype` are 4 for INSERT, 8 for DELETE and 16 for UPDATE.
INSPECT = f"""
    WITH RECURSIVE triggers AS (
        SELECT tgrelid, command, CAST(CAST(tgfoid AS regproc) AS text) AS name FROM pg_trigger
        JOIN (VALUES ('INSERT INTO', 4), ('DELETE FROM', 8), ('UPDATE', 16)) AS events (command, bit)
        ON tgtype & bit > 0 WHERE NOT tgisinternal
    ), causes (relation, command, caused_relation, caused_command) AS (
        SELECT confrelid, 'DELETE FROM', conrelid, CASE confdeltype WHEN 'c' THEN 'DELETE FROM' ELSE 'UPDATE' END
        FROM pg_constraint WHERE confdeltype IN ('c', 'n', 'd')
        UNION ALL SELECT confrelid, 'UPDATE', conrelid, 'UPDATE' FROM pg_constraint WHERE confupdtype IN ('c', 'n', 'd')
        UNION ALL SELECT tgrelid, command, to_regclass('{LOG}'), 'INSERT INTO' FROM triggers WHERE name ~ '_log|_lost'
        UNION ALL SELECT tgrelid, command, to_regclass('mesh_node_state'), 'DELETE FROM' FROM triggers
        WHERE name = 'nodes_log' AND command <> 'INSERT INTO'
    ), firing (relation, command) AS (
        SELECT tgrelid, command FROM triggers WHERE name <> ALL ('{{{",".join(TRIGGER_FUNCTIONS)}}}')
        UNION SELECT causes.relation, causes.command FROM firing
        JOIN causes ON caused_relation = firing.relation AND caused_command = firing.command
    )
    SELECT current_setting('citus.version', true) IS NOT NULL AND EXISTS (
        SELECT FROM pg_index WHERE indrelid = to_regclass('mesh_messages') AND indisprimary AND indnkeyatts > 1
    ), string_agg(command || ' ' || (SELECT relname FROM pg_class WHERE oid = relation), ','), (
        SELECT json_agg(DISTINCT attname) FROM pg_attrdef JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum
        WHERE attgenerated <> ''
    ), (
        SELECT json_agg(DISTINCT relname) FROM pg_class WHERE relkind = 'v' AND oid >= {_FIRST_USER_OID}
    ) FROM firing
""".encode()  # noqa: S608 - no user input
"""Selects whether the database is distributed, the writes that fire triggers, generated columns and views."""


class IndexPlans:
    """Chooses the statements that get the settings in one database, from the result of `INSPECT`."""

    def __init__(self, is_distributed: str, triggered: str, generated: str, views: str) -> None:
        self._is_distributed = is_distributed == "t"
        # An INSERT may update a conflicting row.
        self._triggered = {*triggered.split(","), *triggered.replace("UPDATE ", "INSERT INTO ").split(",")}
        self.generated_columns = frozenset[str](json.loads(generated or "[]"))
        self.views = frozenset[str](json.loads(views or "[]"))

    def has_update_trigger(self, table: str) -> bool:
        return f"UPDATE {table}" in self._triggered

    def has_write_trigger(self, table: str) -> bool:
        """Return whether an INSERT or an UPDATE of a table fires an application's trigger."""
        return (
            f"INSERT INTO {table}" in self._triggered
        )  # An upsert may update, so UPDATE triggers are listed here too.

    def fires_trigger(self, statement: Statement) -> bool:
        """Return whether a statement fires an application's trigger."""
        return any(f"{command} {table}" in self._triggered for command, table in statement.modifications)

    def choose(self, statement: Statement, *, replaces_plans: bool) -> Wrapping | None:
        """Return the commands for a statement, unless it needs none, or an application's trigger would inherit them."""
        if statement.plan is Plan.FREE or self.fires_trigger(statement):
            return None
        return _build_wrapping(
            statement.tables.intersection(SINCE) if statement.plan in (Plan.LISTING, Plan.PAGE) else frozenset[str](),
            is_generic=statement.plan is Plan.PAGE and not self._is_distributed,
            on_workers=self._is_distributed and not _ON_WORKERS.isdisjoint(statement.tables),
            is_temporary=statement.plan is Plan.ONE_ROW or (statement.plan is Plan.APPEND and replaces_plans),
        )


def seek(column: str, value: str) -> str:
    """Return `column = value` for the first column of an index, in a form that allows only a lookup.

    With a plain equality, the planner could read the whole index for a join, and would drop the column from ORDER BY.
    """
    return f"{column} = ANY(ARRAY[{value}])"


def seek_next(column: str, value: str) -> str:
    """Like `seek`, but for a later text column, where PostgreSQL 15 would not keep the order of the index."""
    return f"{column} BETWEEN {value} AND {value} AND {in_shard(column, value)}"


def seek_expression(column: Any, value: Any) -> sa.ColumnElement[bool]:
    """Return the condition of `seek` for SQLAlchemy expressions."""
    condition: sa.ColumnElement[bool] = column == sa.any_(array([value]))
    return condition


def seek_key(rows: sa.Select[*tuple[Any, ...]], key: dict[Any, Any]) -> sa.Select[*tuple[Any, ...]]:
    """Apply `seek` and `seek_next` to all columns of an index. None matches NULL."""
    conditions = [
        column.is_(None) if value is None else column.between(value, value) if n else seek_expression(column, value)
        for n, (column, value) in enumerate(key.items())
    ]
    return rows.where(*conditions).order_by(*key)


def look_up(source: Any, rows: sa.Select[*tuple[Any, ...]]) -> sa.Select[*tuple[Any, ...]]:
    """Return the query that runs `rows`, which refers to `source`, once for each row of `source` and in its order."""
    found = rows.correlate(source).offset(sa.literal_column("0")).lateral()  # OFFSET keeps it from becoming a join.
    return sa.select(*found.c).select_from(source.join(found, sa.true()))


def as_filter(condition: str) -> str:
    """Return a condition that is only checked on the rows found, and so makes no further index eligible.

    Do not pass a lone `IS NOT NULL`. PostgreSQL 19 removes `IS TRUE` from a condition that cannot be NULL.
    """
    return f"({condition}) IS TRUE"


def in_shard(column: str, value: str = ":receiver") -> str:
    """Return `column = value` as a filter from which Citus can still tell the shard. No index has this collation."""
    return f'{column} = CAST({value} AS text) COLLATE "POSIX"'
