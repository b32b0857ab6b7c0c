"""Load the rows of one table, and refuse them if an existing table would store other values."""

from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager

import psycopg

from mesh_storage.backup import catalog, dump_script
from mesh_storage.backup.differences import Differences
from mesh_storage.backup.dump_script import TableData
from mesh_storage.backup.overwriting import UNCHANGED
from mesh_storage.errors import ConflictError
from mesh_storage.schema.sql_helpers import Driver, execute, quoted, value

# The block size is smaller than the pipe buffer, so pg_restore can keep writing while a block is sent to the server.
_BLOCK = 1 << 16
_STAGING = "pg_temp.mesh_storage_restored_rows"


def load(
    connection: Driver,
    data: TableData,
    target: str,
    dumped_types: Mapping[str, str],
    report: Callable[[int], None],
    *,
    differences: Differences,
    merges: bool,
) -> None:
    """Copy rows into `target`, and pass the number of rows in each block to `report`.

    With `merges`, the table keeps its rows, and gets only those whose keys it lacks.
    """
    names = dump_script.split_identifiers(data.columns)
    types = catalog.list_stored_columns(connection, target)
    _check_names(target, names, types)
    if new := [f"{target}.{name}" for name in types if name not in names]:
        differences.add_defaulted_columns(new)
    changed = [name for name in names if dumped_types.get(name, types[name]) != types[name]]
    with _redacting_data_errors(target):
        if not changed and not merges:
            _copy(connection, target, data, report)
            return
        # The input functions of many types round or truncate a value without an error.
        execute(connection, f"CREATE TABLE {_STAGING} ({', '.join(f'{quoted(name)} text' for name in names)})")
        _copy(connection, _STAGING, data, report)
        for name in changed:
            _check_conversion(connection, target, name, dumped_types[name], types[name])
        values = ", ".join(f"CAST({quoted(name)} AS {types[name]})" for name in names)
        insert = f"INSERT INTO {target} {data.columns} OVERRIDING SYSTEM VALUE SELECT {values} FROM {_STAGING}"
        execute(connection, f"{insert} ON CONFLICT DO NOTHING" if merges else insert, f"DROP TABLE {_STAGING}")


def _check_names(table: str, backed_up: list[str], existing: Mapping[str, str]) -> None:
    if absent := [f"{table}.{name}" for name in backed_up if name not in existing]:
        raise ConflictError(
            f"the backup has columns that the tables lack: {', '.join(absent)}; {UNCHANGED}. Add them, or restore "
            "into another database"
        )


def _check_conversion(connection: Driver, table: str, name: str, dumped: str, current: str) -> None:
    """Raise unless each staged value of a column would come back from its current type. Any type converts to JSON."""
    original = f"CAST({quoted(name)} AS {dumped})"
    converted = f"CAST(CAST(CAST({quoted(name)} AS {current}) AS text) AS {dumped})"
    if "numeric" in current and dumped in ("smallint", "integer", "bigint"):  # An integer cannot be read from `1.00`.
        converted = f"CAST({quoted(name)} AS {current})"
    if value(connection, f"SELECT true FROM {_STAGING} WHERE to_jsonb({original}) <> to_jsonb({converted}) LIMIT 1"):
        raise ConflictError(
            f"the column {name} of {table} now has the type {current}, which would change values that the backup has "
            f"as {dumped}; {UNCHANGED}. Change the column back to that type, or restore into another database"
        )


def _copy(connection: Driver, target: str, data: TableData, report: Callable[[int], None]) -> None:
    with connection.cursor() as cursor, cursor.copy(f"COPY {target} {data.columns} FROM stdin".encode()) as copy:
        for block in _group_rows(data.rows):
            copy.write(b"".join(block))
            report(len(block))


def _group_rows(lines: Iterator[bytes]) -> Iterator[list[bytes]]:
    block = list[bytes]()
    size = 0
    for row in lines:
        block.append(row)
        if (size := size + len(row)) > _BLOCK:
            yield block
            block = list[bytes]()
            size = 0
    yield block


@contextmanager
def _redacting_data_errors(table: str) -> Generator[None]:
    """Report a data error by table name only, because the server's message may quote stored values."""
    try:
        yield
    except psycopg.DataError as error:
        raise ConflictError(
            f"the rows of the backup do not fit the column types of the existing table {table} (SQLSTATE "
            f"{error.sqlstate}); {UNCHANGED}. Change the columns back to the types and lengths in the backup, or "
            "restore into another database",
            sqlstate=error.sqlstate,
        ) from error
