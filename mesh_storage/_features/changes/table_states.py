"""Notice the changes of a watched table that fire no row trigger, such as a dropped partition or a converted column.

An event trigger would need a superuser. Instead, each query for changes also selects a description of the table from
the catalog, and the cursor keeps its checksums. While some rows have no trigger, such as those of an inheriting
table, all rows are part of the description, so each change invalidates the cursor too.

Harmless commands, such as `VACUUM FULL` or adding an empty column, change some checksums too. The queries of
`table_checks.py` then find out whether the rows still have their values.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2s
from typing import Any, NamedTuple

from sqlalchemy import Column, Table

from mesh_storage._features.changes.types import OF_PARTITIONS, ROWS, TRUNCATE, WATCHABLE
from mesh_storage.errors import CompactedError
from mesh_storage.models.inspection import LIBRARY_OBJECTS

PATTERN = r"(?:[0-9a-f]{8}-){6}(?:0|[1-9]\d{0,8})"
"""The regular expression for the text of a `TableState`."""
_LIBRARY = "library "
_FIRST_USER_OID = 16384
_VERSIONS = "string_agg(CAST(pg_attribute.xmin AS text), ' ' ORDER BY attnum)"
HAS_ROW_TRIGGER = f"tgname IN ('{ROWS}', '{OF_PARTITIONS}') AND tgenabled IN ('A', 'O')"


class TableState(NamedTuple):
    """The checksums that a cursor keeps of one table."""

    name: str
    identity: str
    definition: str
    """Covers the table's columns, their types and its triggers."""
    file: str
    attributes: str
    """A conversion changes both this and `file`. So does `VACUUM FULL` together with a new default or privilege."""
    partitions: str
    """Covers the oldest `partition_count` partitions, so that a new one leaves the cursor valid."""
    partition_count: int

    def __str__(self) -> str:
        return "-".join(map(str, self))


def decode_state(text: str) -> TableState:
    name, identity, definition, file, attributes, partitions, count = text.split("-")
    return TableState(name, identity, definition, file, attributes, partitions, int(count))


class Description:
    """The current state of one table, as selected by `select_description`."""

    def __init__(self, line: str) -> None:
        *parts, partitions = line.split("|")
        _, identity, *_ = parts
        self.table = identity.removeprefix(_LIBRARY)
        """The table's OID as text, which is `Watched.lost` for an application table."""
        self.is_of_library = line.startswith(_LIBRARY)
        self._partitions = partitions.split()
        name, identity, definition, file, attributes = map(_compute_checksum, parts)
        count = len(self._partitions)
        self.state = TableState(name, identity, definition, file, attributes, self._summarize_partitions(count), count)

    def find_doubtful_state(self, earlier: Sequence[TableState]) -> TableState | None:
        """Return a cursor's state of this table, if the rows may have changed since then without a trigger.

        Raises:
            CompactedError: The table was replaced, or it is a library table and has changed in that way.
        """
        now = self.state
        namesakes = {state.identity for state in earlier if state.name == now.name}
        if namesakes and now.identity not in namesakes:
            raise create_changed_error()
        # The cursor may come from an earlier release, or from a query for other tables.
        then = next((state for state in earlier if state.identity == now.identity), now)
        if then.definition == now.definition and then.partitions == now.partitions and not self.may_be_converted(then):
            return None
        if self.is_of_library:
            raise create_changed_error()
        return then

    def may_be_converted(self, then: TableState) -> bool:
        return then.file != self.state.file and then.attributes != self.state.attributes

    def keeps_partitions(self, then: TableState) -> bool:
        """Return whether the table still has the partitions of an earlier state, with the same files and triggers."""
        return then.partitions == self._summarize_partitions(then.partition_count)

    def list_partitions(self) -> list[int]:
        """Return the OIDs of the partitions, oldest first."""
        return [int(partition.split("/")[0]) for partition in self._partitions]

    def _summarize_partitions(self, count: int) -> str:
        return _compute_checksum(" ".join(self._partitions[:count]))


def create_changed_error() -> CompactedError:
    return CompactedError(
        "a watched table has changed without firing its triggers, for example by a migration of its columns or "
        "partitions; start again without a cursor"
    )


@lru_cache(maxsize=64)
def read_descriptions(lines: str) -> tuple[Description, ...]:
    return tuple(map(Description, lines.splitlines()))


def select_description(relation: str, *, content: str = "NULL", columns: str = "true") -> str:
    """Return SQL for one line that describes a table.

    Args:
        relation: SQL for the table's OID.
        content: SQL for a checksum of the table's rows. The server evaluates it only if some rows have no trigger.
        columns: The SQL condition on `pg_attribute` that selects the columns to describe.
    """
    # A crash empties an unlogged table, and also resets the server's statistics.
    return f"""(
        SELECT concat_ws('|', md5(own.relname), own.oid,
            concat_ws(' ', {_list_triggers("own.oid")}, attributes.definition, types.definition,
                (SELECT pg_trigger.xmin FROM pg_trigger WHERE tgrelid = own.oid AND tgname = '{TRUNCATE}'),
                CASE WHEN family.lacks_trigger THEN {content} END,
                CASE WHEN family.is_unlogged THEN extract(epoch FROM pg_stat_get_bgwriter_stat_reset_time()) END),
            own.relfilenode, concat(attributes.versions), concat(family.partitions)
        )
        FROM pg_class AS own, LATERAL (
            SELECT md5(string_agg(concat_ws(' ', attnum, atttypid, atttypmod, attname, (
                SELECT oid FROM pg_attrdef WHERE attgenerated <> '' AND adrelid = attrelid AND adnum = attnum
            )), ', ' ORDER BY attnum)) AS definition, {_VERSIONS} AS versions,
            array_agg(atttypid) FILTER (WHERE atttypid >= {_FIRST_USER_OID}) AS types
            FROM pg_attribute WHERE attrelid = own.oid AND attnum > 0 AND NOT attisdropped AND {columns}
        ) AS attributes, LATERAL (
            WITH RECURSIVE used (id) AS (
                SELECT unnest(attributes.types) UNION SELECT part FROM used JOIN pg_type ON oid = id, unnest(
                    ARRAY[typelem, typbasetype] || ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid)
                ) AS part WHERE part >= {_FIRST_USER_OID}
            )
            SELECT md5(string_agg(concat(
                ARRAY(SELECT enumlabel FROM pg_enum WHERE enumtypid = id ORDER BY enumsortorder),
                ARRAY(
                    SELECT attname FROM pg_attribute
                    WHERE attrelid = (SELECT typrelid FROM pg_type WHERE oid = id) AND attnum > 0 ORDER BY attnum
                )
            ), ' ' ORDER BY id)) AS definition FROM used
        ) AS types, LATERAL (
            WITH RECURSIVE tree (id) AS (
                SELECT own.oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = id
                WHERE own.relhassubclass AND NOT inhdetachpending
            )
            SELECT bool_or(triggers IS NULL) AS lacks_trigger, bool_or(relpersistence = 'u') AS is_unlogged,
                string_agg(concat_ws('/', id, relfilenode, triggers), ' ' ORDER BY id)
                FILTER (WHERE id <> own.oid) AS partitions
            FROM tree, LATERAL (
                SELECT relfilenode, relpersistence, {_list_triggers("id")} AS triggers
                FROM pg_class WHERE oid = id OFFSET 0
            ) AS member
        ) AS family
        WHERE own.oid = {relation}
    )"""


def select_library_description(table: str) -> str:
    """Return SQL for the line of a library table. It omits the columns, to which the library's migrations add.

    The TOAST table, which all of them have, stands for the file. A conversion replaces it, but `VACUUM FULL` does not.
    """
    return f"""(
        SELECT concat_ws('|', '{_LIBRARY}' || relname, '{_LIBRARY}' || own.oid, concat((
            SELECT string_agg(CAST(pg_trigger.xmin AS text), ' ' ORDER BY tgname) FROM pg_trigger
            WHERE tgrelid = own.oid AND tgname IN ('{table}_log', '{table}_lost', '{table}_truncate')
        )), reltoastrelid, (SELECT {_VERSIONS} FROM pg_attribute WHERE attrelid = own.oid AND attnum > 0), '')
        FROM pg_class AS own WHERE own.oid = CAST('{table}' AS regclass)
    )"""


def select_added_columns(table: Table) -> str:
    """Return SQL for a line about the columns that the application has added to a library table, or NULL if none."""
    is_added = exclude_library_columns(table.c)
    relation = f"""(
        SELECT min(attrelid) FROM pg_attribute
        WHERE attrelid = CAST('{table.name}' AS regclass) AND attnum > 0 AND NOT attisdropped AND {is_added}
    )"""
    return select_description(relation, columns=is_added)


def exclude_library_columns(columns: Iterable[Column[Any]]) -> str:
    return f"attname <> ALL('{{{','.join(column.name for column in columns if column in LIBRARY_OBJECTS)}}}')"


def join_descriptions(descriptions: Sequence[str]) -> str:
    """Return SQL for the text that `read_descriptions` parses."""
    return f"concat_ws(chr(10), {', '.join(descriptions)})" if descriptions else "CAST('' AS text)"


def _list_triggers(relation: str) -> str:
    """Return SQL for the row versions of a table's enabled row triggers, which change if one is briefly disabled.

    A partition counts only with the trigger of its parent. One of its own would log the changes under another name.
    """
    return f"""(
        SELECT string_agg(CAST(pg_trigger.xmin AS text), '/' ORDER BY tgname) FROM pg_trigger
        WHERE tgrelid = {relation} AND {HAS_ROW_TRIGGER} AND (tgparentid = 0) = ({relation} = own.oid)
    )"""


def _compute_checksum(text: str) -> str:
    return blake2s(text.encode(), digest_size=4).hexdigest()


_OF_APPLICATION = f"""(
    SELECT string_agg({select_description("watched.id")}, chr(10) ORDER BY watched.id)
    FROM (
        SELECT DISTINCT tgrelid AS id FROM pg_trigger WHERE tgname IN ('{ROWS}', '{OF_PARTITIONS}') AND tgparentid = 0
    ) AS watched
)"""
ALL_DESCRIPTIONS = join_descriptions(
    [_OF_APPLICATION, *(select_added_columns(WATCHABLE[name].table) for name in ("meshes", "nodes", "routes"))]
)
"""SQL that describes all watched application tables and subclasses, for a cursor that may be used with any of them."""
