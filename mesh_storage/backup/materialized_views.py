"""Fill each materialized view with the right rows, or leave it unpopulated, so that reading it raises an error."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable

import psycopg

from mesh_storage.backup import catalog
from mesh_storage.backup.catalog import Name
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.dump_script import Entry
from mesh_storage.schema.sql_helpers import Driver, column, quoted, rows

REFRESH = "MATERIALIZED VIEW DATA"
"""The kind of entry that pg_dump writes for a populated view."""
_CUSTOM_SETTING = re.compile(rb"(?i)current_setting\s*\(\s*'+(\w+\.[\w.]+)'")
_NAME_IN_BODY = re.compile(rb'("[^"\n]+"|[\w\x80-\xff]+)\s*(\(?)')
_ROUTINES = ("FUNCTION", "PROCEDURE")
_QUERIES = (*_ROUTINES, "AGGREGATE", "OPERATOR", "RULE", "VIEW", "MATERIALIZED VIEW")
_UNSET = "SELECT name FROM unnest(%s::text[]) AS name WHERE coalesce(current_setting(name, true), '') = ''"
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
        self._populated_in_backup: set[Name] = set()
        self._definitions: dict[int, Entry] = {}
        self._ids_by_name: defaultdict[str, list[int]] = defaultdict(list)
        """The entries of the views, and those of the functions under their names with an opening parenthesis."""

    def note_entry(self, entry: Entry) -> None:
        if entry.kind == REFRESH:
            self._populated_in_backup.add((entry.namespace, entry.name))
        elif entry.kind == "MATERIALIZED VIEW":
            self._views[entry.namespace, entry.name] = entry.id
        if entry.kind in _QUERIES:
            self._definitions[entry.id] = entry
            name, parenthesis, _ = entry.name.partition("(")
            self._ids_by_name[name + parenthesis].append(entry.id)

    def refresh(self, unusable_settings: Collection[str]) -> None:
        """Fill the views. `row_security` must be off, so that a policy causes an error instead of hiding rows."""
        due = [view for view in self._views if view in self._populated_in_backup or view in self._outdated]
        # A function's body hides from pg_dump which views it reads. Without their old rows, a view that is refreshed
        # too early fails, and gets another attempt.
        kept = {view for view in due if view in self._outdated and not self._unpopulate(view)}
        self._outdated.difference_update(due)
        reasons = {view: self._find_obstacle(view, unusable_settings, kept) for view in due if view not in kept}
        waiting = [view for view, reason in reasons.items() if reason is None]
        while waiting:
            for view in waiting:
                error = catalog.attempt(self._connection, _refresh_sql(view))
                reasons[view] = None if error is None else _describe(error)
            failed = [view for view in waiting if reasons[view]]
            if failed == waiting:
                break
            waiting = failed
        for view, reason in reasons.items():
            if reason is not None:
                self._report(view, f"is not populated ({reason})")

    def report_others(self, tables: Iterable[Name]) -> None:
        """Name the views of the restored tables that are not in the backup. One may be the only copy of later rows."""
        if not self._outdated:
            return
        for view in rows(self._connection, _POPULATED_DEPENDENTS, [quoted(*table) for table in tables]):
            if view in self._outdated:
                self._report(view, "is not in the backup, and keeps its rows")

    def _unpopulate(self, view: Name) -> bool:
        """Remove a view's rows, or report that it keeps them, as one of another owner does."""
        error = catalog.attempt(self._connection, f"{_refresh_sql(view)} WITH NO DATA")
        if error is not None:
            self._report(view, f"keeps its old rows ({_describe(error)})")
        return error is None

    def _find_obstacle(self, view: Name, unusable_settings: Collection[str], kept: Collection[Name]) -> str | None:
        """Return the reason why a refresh could succeed with wrong rows, if there is one."""
        if unusable_settings:
            return f"its rows may depend on {', '.join(unusable_settings)}"
        sources = self._list_sources(view)
        # Only the job that refreshes the view may have set these, such as a tenant.
        settings = {name for source in sources for (name,) in source.find(_CUSTOM_SETTING)}
        if unset := column(self._connection, _UNSET, sorted(settings)):
            return f"it reads {', '.join(unset)}, which must be set first"
        for source in sources:
            if (source.namespace, source.name) in kept:
                return f"it reads {source.namespace}.{source.name}, which must be refreshed first"
        return None

    def _list_sources(self, view: Name) -> list[Entry]:
        """Return the definitions of a view, and of the functions and views that it may read at any depth."""
        sources: dict[int, Entry] = {}
        unvisited = [self._views[view]]
        while unvisited:
            entry = self._definitions.get(unvisited.pop())
            if entry is None or entry.id in sources:
                continue
            sources[entry.id] = entry
            unvisited += entry.dependencies
            if entry.kind == "VIEW":  # pg_dump may define a view with a placeholder, which a later rule replaces.
                unvisited += self._ids_by_name.get(f"{entry.name} _RETURN", ())
            elif entry.kind in _ROUTINES:  # PostgreSQL records no dependencies for a body that is a string.
                for identifier, parenthesis in entry.find(_NAME_IN_BODY):
                    name = identifier.strip('"') if identifier.startswith('"') else identifier.lower()
                    unvisited += self._ids_by_name.get(name + parenthesis, ())
        return [*sources.values()]

    def _report(self, view: Name, state: str) -> None:
        self._differences.add(f"the materialized view {'.'.join(view)} {state}", f"{_refresh_sql(view)};")


def _refresh_sql(view: Name) -> str:
    return f"REFRESH MATERIALIZED VIEW {quoted(*view)}"


def _describe(error: psycopg.Error) -> str:
    # Only the messages about names, privileges and the state of an object never quote a stored value.
    if (error.sqlstate or "").startswith(("42", "55")):
        return f"PostgreSQL reports {error.diag.message_primary!r}"
    return f"its query fails with SQLSTATE {error.sqlstate}"
