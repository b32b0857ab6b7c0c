"""Notice the changes of a watched table that fire no row trigger, such as a dropped partition or a converted column.

An event trigger would need a superuser. Instead, each query for changes also selects a description of the table from
the catalog, and the cursor keeps its checksums. Rows that no trigger covers, such as those of an inheriting table, are
part of the description, so each change of those rows invalidates the cursor too.
"""

from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2s
from typing import NamedTuple

from mesh_storage._changes.types import OF_PARTITIONS, ROWS
from mesh_storage._postgres.statement import Statement
from mesh_storage.errors import CompactedError

PATTERN = r"(?:[0-9a-f]{8}-){5}(?:0|[1-9]\d{0,8})"
"""The regular expression for the text of a `TableState`."""
_HAS_ROW_TRIGGER = f"tgname IN ('{ROWS}', '{OF_PARTITIONS}') AND tgenabled IN ('A', 'O')"


class TableState(NamedTuple):
    """The checksums that a cursor keeps of one table."""

    name: str
    definition: str
    """Covers the table's identity, its columns and its trigger."""
    file: str
    attributes: str
    """If this changes together with `file`, a column was converted. `VACUUM FULL` or a new default changes only one."""
    partitions: str
    """Covers the oldest `partition_count` partitions, so that a new one leaves the cursor valid."""
    partition_count: int

    def __str__(self) -> str:
        return "-".join(map(str, self))


def decode_state(text: str) -> TableState:
    name, definition, file, attributes, partitions, count = text.split("-")
    return TableState(name, definition, file, attributes, partitions, int(count))


class Description:
    """The current state of one table, as selected by `select_description`."""

    def __init__(self, line: str) -> None:
        name, definition, file, attributes, partitions = line.split("|")
        self._partitions = partitions.split()
        checksums = map(_compute_checksum, (name, definition, file, attributes))
        name, definition, file, attributes = checksums
        count = len(self._partitions)
        self.state = TableState(name, definition, file, attributes, self._summarize_partitions(count), count)

    def list_new_partitions(self, earlier: Iterable[TableState]) -> list[int]:
        """Return the OIDs of the partitions that were added after a cursor, which may have brought rows along.

        Raises:
            CompactedError: The table has changed in another way.
        """
        now = self.state
        then = next((state for state in earlier if state.name == now.name), now)  # The cursor may predate the table.
        if then == now:
            return []
        is_converted = then.file != now.file and then.attributes != now.attributes
        has_same_partitions = then.partitions == self._summarize_partitions(then.partition_count)
        if then.definition != now.definition or is_converted or not has_same_partitions:
            raise create_changed_error()
        return [int(partition.split("/")[0]) for partition in self._partitions[then.partition_count :]]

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
        content: SQL for a checksum of the rows whose `tableoid` is not in the array `family.logged`. The server
            evaluates it only if a table has no trigger.
        columns: The SQL condition on `pg_attribute` that selects the columns to describe.
    """
    return f"""(
        SELECT concat_ws('|',
            md5(concat(own.relnamespace, ' ', own.relname)),
            concat_ws(' ', own.oid, {_list_triggers("own.oid")}, attributes.definition,
                CASE WHEN family.has_unlogged THEN {content} END),
            own.relfilenode, attributes.versions, coalesce(family.partitions, '')
        )
        FROM pg_class AS own, LATERAL (
            SELECT md5(concat(string_agg(concat_ws(' ', attnum, atttypid, atttypmod, attname, (
                SELECT oid FROM pg_attrdef WHERE attgenerated <> '' AND adrelid = attrelid AND adnum = attnum
            ), (
                SELECT string_agg(enumlabel, ' ' ORDER BY enumsortorder) FROM pg_enum WHERE enumtypid = ANY(ARRAY(
                    SELECT unnest(ARRAY[oid, typelem, typbasetype]) FROM pg_type WHERE oid = atttypid
                ))
            )), ', ' ORDER BY attnum))) AS definition,
            concat(string_agg(CAST(pg_attribute.xmin AS text), ' ' ORDER BY attnum)) AS versions
            FROM pg_attribute WHERE attrelid = own.oid AND attnum > 0 AND NOT attisdropped AND {columns}
        ) AS attributes, LATERAL (
            SELECT bool_or(triggers IS NULL) AS has_unlogged,
                coalesce(array_agg(id) FILTER (WHERE triggers IS NOT NULL), '{{}}') AS logged,
                string_agg(
                    concat_ws('/', id, (SELECT relfilenode FROM pg_class WHERE oid = id), triggers), ' ' ORDER BY id
                ) FILTER (WHERE id <> own.oid) AS partitions
            FROM (
                SELECT id, {_list_triggers("id")} AS triggers FROM unnest(own.oid || ARRAY(
                    SELECT inhrelid FROM pg_inherits WHERE NOT inhdetachpending AND inhparent = ANY(
                        own.oid || ARRAY(SELECT CAST(relid AS oid) FROM pg_partition_tree(own.oid) WHERE NOT isleaf)
                    )
                )) AS id OFFSET 0
            ) AS members
        ) AS family
        WHERE own.oid = {relation}
    )"""


def join_descriptions(descriptions: Sequence[str]) -> str:
    """Return SQL for the text that `read_descriptions` parses."""
    return f"concat_ws(chr(10), {', '.join(descriptions)})" if descriptions else "CAST('' AS text)"


def _list_triggers(relation: str) -> str:
    """Return SQL for the row versions of a table's enabled row triggers, which change if one is briefly disabled.

    A partition counts only with the trigger of its parent. One of its own would log the changes under another name.
    """
    return f"""(
        SELECT string_agg(CAST(pg_trigger.xmin AS text), '/' ORDER BY tgname) FROM pg_trigger
        WHERE tgrelid = {relation} AND {_HAS_ROW_TRIGGER} AND (tgparentid = 0) = ({relation} = own.oid)
    )"""


def _compute_checksum(text: str) -> str:
    return blake2s(text.encode(), digest_size=4).hexdigest()


ALL_DESCRIPTIONS = f"""(
    SELECT concat(string_agg({select_description("watched.id")}, chr(10) ORDER BY watched.id))
    FROM (
        SELECT DISTINCT tgrelid AS id FROM pg_trigger WHERE tgname IN ('{ROWS}', '{OF_PARTITIONS}') AND tgparentid = 0
    ) AS watched
)"""
"""SQL that describes all watched application tables, for a cursor that may be used with any of them."""
PARTITION_BOUNDS = Statement(
    "SELECT coalesce(pg_get_partition_constraintdef(CAST(id AS oid)), 'true') FROM unnest(:ids) AS id", ids="bigint[]"
)
"""Selects the condition that the rows of each partition satisfy, with which the server skips the other partitions."""
