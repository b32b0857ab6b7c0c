"""Notice the functions, views and policies that a restore keeps, although the backup defines them differently."""

import re
from collections.abc import Generator
from contextlib import contextmanager
from typing import NamedTuple

from mesh_storage.backup import catalog
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.dump_script import Entry
from mesh_storage.schema.sql_helpers import Driver, execute, rows, value
from mesh_storage.schema.table_lookup import PREFIX

_KINDS = ("FUNCTION", "PROCEDURE", "VIEW", "MATERIALIZED VIEW")
# pg_dump writes these texts unchanged. A dollar quote follows a function's source.
_BODIES = """
    SELECT nspname::text, name, id::bigint, body, options FROM (
        SELECT tableoid, oid, pronamespace, concat(proname, '(', oidvectortypes(proargtypes), ')'),
            coalesce(pg_get_function_sqlbody(oid), '$' || prosrc || '$'), pg_get_functiondef(oid)
        FROM pg_proc WHERE oid >= 16384 AND prokind IN ('f', 'p')
        AND prolang NOT IN (SELECT oid FROM pg_language WHERE lanname IN ('c', 'internal'))
        UNION ALL
        SELECT tableoid, oid, relnamespace, relname, NULL, coalesce(array_to_string(reloptions, ' '), '')
        FROM pg_class WHERE oid >= 16384 AND relkind IN ('v', 'm')
    ) AS objects (catalog, id, namespace, name, body, options) JOIN pg_namespace ON oid = namespace
    WHERE NOT EXISTS (SELECT FROM pg_depend WHERE classid = catalog AND objid = id AND deptype = 'e')
"""
_ENDINGS = (b";", b"\n  WITH ", b"$;", b"_")
"""The text after a whole definition: its semicolon, an option of a view, or the rest of a dollar quote."""
_VIEW_BODY = "SELECT rtrim(pg_get_viewdef(%s::oid), ';')"
_POLICY = """
    SELECT concat(
        'CREATE POLICY ', quote_ident(policyname), ' ON ', format('%%I.%%I', schemaname, tablename),
        ' AS ' || nullif(permissive, 'PERMISSIVE'), ' FOR ' || nullif(cmd, 'ALL'),
        ' USING (' || qual || ')', ' WITH CHECK (' || with_check || ')', ';'
    ), ARRAY(SELECT quote_ident(role) FROM unnest(roles) AS role WHERE role <> 'public')
    FROM pg_policies WHERE schemaname = %(namespace)s AND tablename || ' ' || policyname = %(name)s
"""
_POLICY_ROLES = re.compile(r" TO (.*?)(?= USING \(| WITH CHECK \(|;$)", re.MULTILINE)
_ROUTINE_HEADER = re.compile(rb"(?ms)^CREATE (?:OR REPLACE )?(.*?)^ *(?:AS|RETURN|BEGIN ATOMIC)\b")
_WORD_OR_SETTING = re.compile(rb"\bSET .*|\S+")
_VIEW_OPTION = re.compile(rb"\b(security_invoker|security_barrier|check_option)='?(\w+)")
_VIEW_HEADER = re.compile(rb"(?m)^CREATE .*")
_CHECK_OPTION = re.compile(rb"\n  WITH (LOCAL|CASCADED) CHECK OPTION;")


class _Definition(NamedTuple):
    """A function or a view in the target."""

    oid: int
    body: str | None
    """The body of a function, or None for a view."""
    options: str
    """The CREATE statement of a function, or the `reloptions` of a view."""


class KeptObjects:
    """The functions, views and policies that existed before a restore."""

    def __init__(self, connection: Driver, namespace: str) -> None:
        self._connection = connection
        self._namespace = namespace
        with catalog.searching(connection, ""):
            self._definitions: dict[catalog.Name, _Definition] = {
                (schema, name): _Definition(*fields) for schema, name, *fields in rows(connection, _BODIES)
            }
        self._changed: dict[catalog.Name, str] = {}

    def compare(self, entry: Entry) -> None:
        """Compare an entry with the object of its name. The `search_path` must be empty, as it was for pg_dump."""
        if entry.kind == "POLICY":
            self._compare_policy(entry)
        # pg_dump may define a view with a placeholder, which a later rule replaces.
        name = (entry.namespace, entry.name.removesuffix(" _RETURN"))
        is_definition = entry.kind in _KINDS or name[1] != entry.name
        is_of_library = entry.namespace == self._namespace and entry.name.startswith(PREFIX) and "(" in entry.name
        if not is_definition or is_of_library or name not in self._definitions:
            return
        oid, body, options = self._definitions[name]
        encoding = self._connection.info.encoding
        if body is None:  # Reading a view's definition locks the view, so only those of the backup are read.
            body = self._read_view(oid)
            has_same_options = {*_VIEW_OPTION.findall(options.encode(encoding).lower())} == _read_view_options(entry)
        else:
            has_same_options = _split_header(options.encode(encoding)) == _split_header(entry.sql)
        text = body.encode(encoding)
        if has_same_options and any(text + ending in entry.sql for ending in _ENDINGS):
            self._changed.pop(name, None)
        else:
            self._changed.setdefault(name, entry.kind.lower())

    def _compare_policy(self, entry: Entry) -> None:
        with self._using_dump_formats():
            found = rows(self._connection, _POLICY, namespace=entry.namespace, name=entry.name)
        script = entry.sql.decode(self._connection.info.encoding, errors="replace")
        for statement, roles in found:
            listed = _POLICY_ROLES.search(script) if roles else None
            has_same_roles = {*roles} == {*(listed[1].split(", ") if listed else ())}
            if not has_same_roles or statement not in script.replace(listed[0] if listed else "", "", 1):
                self._changed[entry.namespace, entry.name] = "policy"

    def _read_view(self, oid: int) -> str:
        with self._using_dump_formats():
            return str(value(self._connection, _VIEW_BODY, oid))

    @contextmanager
    def _using_dump_formats(self) -> Generator[None]:
        """Write constants as pg_dump has. The session may have the database's formats."""
        with self._connection.transaction(force_rollback=True):
            execute(self._connection, "SET LOCAL datestyle = ISO; SET LOCAL intervalstyle = postgres")
            yield

    def report(self, differences: Differences) -> None:
        for name, kind in self._changed.items():
            differences.add(f"the {kind} {'.'.join(name)} keeps its definition, whose text differs from the backup's")


def _split_header(routine: bytes) -> list[bytes]:
    """Return the sorted words and settings before a body, because pg_dump and the server order them differently."""
    header = _ROUTINE_HEADER.search(routine)
    return sorted(_WORD_OR_SETTING.findall(header[1])) if header else []


def _read_view_options(view: Entry) -> set[tuple[bytes, bytes]]:
    """Return the options that decide which rows a view lets a role read or write."""
    header = _VIEW_HEADER.search(view.sql)
    options = {*_VIEW_OPTION.findall(header[0].lower() if header else b"")}
    if check := _CHECK_OPTION.search(view.sql):
        options.add((b"check_option", check[1].lower()))
    return options
