"""Fill each materialized view with the right rows, or leave it unpopulated, so that reading it raises an error."""

import re
from collections.abc import Collection, Iterable

import psycopg

from mesh_storage.backup import catalog
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.dump_script import Entry
from mesh_storage.schema.sql_helpers import Driver, column, execute, quoted, rows

_CUSTOM_SETTING = re.compile(rb"(?i)current_setting\(\s*'(\w+\.[\w.]+)'")
_QUERIES = ("FUNCTION", "VIEW", "MATERIALIZED VIEW")
_POPULATED = "SELECT schemaname::text, matviewname::text FROM pg_matviews WHERE ispopulated"
# A view depends on its relations and functions through its rule.
_POPULATED_DEPENDENTS = """
    WITH RECURSIVE dependent (id) AS (
        SELECT unnest(%s::text[]::regclass[])::oid
        UNION
        SELECT coalesce(ev_class, objid) FROM dependent
        JOIN pg_depend ON refobjid = id AND refclassid = ANY('{pg_class, pg_proc}'::regclass[])
        LEFT JOIN pg_rewrite AS rule ON (rule.tableoid, rule.oid) = (classid, objid)
        WHERE classid = ANY('{pg_rewrite, pg_proc}'::regclass[])
    )
    SELECT nspname::text, relname::text FROM dependent JOIN pg_class ON pg_class.oid = id
    JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE relkind = 'm' AND relispopulated ORDER BY 1, 2
"""


class MaterializedViews:
    """The materialized views of one restore."""

    def __init__(self, connection: Driver, differences: Differences) -> None:
        self._connection = connection
        self._differences = differences
        self._outdated: set[Name] = {*rows(connection, _POPULATED)}
        """The views that still have the rows from before the restore."""
        self._views: dict[Name, int] = {}
        """The views of the archive with the ids of their entries, in the order of their dependencies."""
        self._settings_read: dict[int, set[str]] = {}
        """The custom settings that each function or view reads, also through those that it depends on."""

    def note_entry(self, entry: Entry) -> None:
        if entry.kind not in _QUERIES:
            return
        names = {name for (name,) in entry.find(_CUSTOM_SETTING)}
        for dependency in entry.dependencies:
            names |= self._settings_read.get(dependency, set())
        self._settings_read[entry.id] = names
        if entry.kind == "MATERIALIZED VIEW":
            self._views[entry.namespace, entry.name] = entry.id

    def refresh(self, view: Name, unusable_settings: Collection[str]) -> None:
        """Fill a view. `row_security` must be off, so that a policy causes an error instead of hiding rows."""
        statement = f"REFRESH MATERIALIZED VIEW {quoted(*view)}"
        if unusable_settings:
            reason = f"its rows may depend on {', '.join(unusable_settings)}"
        elif unset := self._list_unset_settings(view):
            reason = f"it reads {', '.join(unset)}, which must be set first"
        elif error := catalog.attempt(self._connection, statement):
            reason = _describe(error)
        else:
            reason = None
        if reason is not None:
            if view in self._outdated:
                execute(self._connection, f"{statement} WITH NO DATA")
            self._differences.add(
                f"the materialized view {'.'.join(view)} is not populated ({reason})", f"{statement};"
            )
        self._outdated.discard(view)

    def list_outdated(self) -> list[Name]:
        """Return the views that were unpopulated in the backup, and have been filled since."""
        return [view for view in self._views if view in self._outdated]

    def report_others(self, tables: Iterable[Name]) -> None:
        """Name the views of the restored tables that are not in the backup. One may be the only copy of later rows."""
        if not self._outdated:
            return
        for view in rows(self._connection, _POPULATED_DEPENDENTS, [quoted(*table) for table in tables]):
            if view in self._outdated:
                self._differences.add(
                    f"the materialized view {'.'.join(view)} is not in the backup, and keeps its rows",
                    f"REFRESH MATERIALIZED VIEW {quoted(*view)};",
                )

    def _list_unset_settings(self, view: Name) -> list[str]:
        """Return the settings that only the job that refreshes a view has set, such as a tenant."""
        names = sorted(self._settings_read.get(self._views.get(view, 0), ()))
        query = "SELECT name FROM unnest(%s::text[]) AS name WHERE coalesce(current_setting(name, true), '') = ''"
        return column(self._connection, query, names)


def _describe(error: psycopg.Error) -> str:
    # Only the messages about names, privileges and the state of an object never quote a stored value.
    if (error.sqlstate or "").startswith(("42", "55")):
        return f"PostgreSQL reports {error.diag.message_primary!r}"
    return f"its query fails with SQLSTATE {error.sqlstate}"
