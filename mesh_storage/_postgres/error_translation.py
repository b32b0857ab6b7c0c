"""Translate the errors of psycopg and SQLAlchemy into those of the library.

Errors are classified by SQLSTATE and constraint name (PostgreSQL manual, appendix A). Only a refused connection is
classified by its message, because libpq does not report its SQLSTATE.
"""

import copy
import inspect
import re
import traceback
from collections.abc import Iterable

import psycopg
import sqlalchemy.exc
import sqlalchemy.orm.exc

from mesh_storage._postgres.transaction.tenants import UNSELECTED
from mesh_storage.errors import (
    AlreadyExistsError,
    ConfigurationError,
    ConflictError,
    InvalidInputError,
    MeshStorageError,
    MissingReferenceError,
    SchemaMismatchError,
    SerializationError,
    StaleVersionError,
    StorageTimeoutError,
    UnavailableError,
)
from mesh_storage.models.base import Base, attribute_of, is_library_table
from mesh_storage.models.constraints import find_constraint_columns, has_foreign_key

QUOTED = re.compile(r'["«»„“].*["«»“”]', re.DOTALL)
"""Matches a value in straight quotes, curly double quotes or guillemets in a server error message."""
KEY_DETAIL = re.compile(r"[^(]*\(([^()]+)\)=\((.*)\)", re.DOTALL)
"""Matches the columns and the values in a DETAIL field such as `Key (site_id, name)=(1, hub) already exists`."""

_BY_SQLSTATE: dict[str, type[MeshStorageError]] = {
    "23505": AlreadyExistsError,  # unique_violation
    "23001": MissingReferenceError,  # restrict_violation, which is 23503 before PostgreSQL 18
    "23503": MissingReferenceError,  # foreign_key_violation
    "25006": UnavailableError,  # read_only_sql_transaction
    "25P03": StorageTimeoutError,  # idle_in_transaction_session_timeout
    "25P04": StorageTimeoutError,  # transaction_timeout
    "26000": ConfigurationError,  # invalid_sql_statement_name, see _PREPARED_ELSEWHERE
    "3D000": ConfigurationError,  # invalid_catalog_name
    "3F000": SchemaMismatchError,  # invalid_schema_name
    "42501": ConfigurationError,  # insufficient_privilege
    "42703": SchemaMismatchError,  # undefined_column
    "428C9": InvalidInputError,  # generated_always
    "42P05": ConfigurationError,  # duplicate_prepared_statement, see _PREPARED_ELSEWHERE
    "42P01": SchemaMismatchError,  # undefined_table
    "55P03": StorageTimeoutError,  # lock_not_available
    "57014": StorageTimeoutError,  # query_canceled
    "2200H": UnavailableError,  # sequence_generator_limit_exceeded
    "53400": MeshStorageError,  # configuration_limit_exceeded: a retry would fail again
    "54000": InvalidInputError,  # program_limit_exceeded, but see _WRAPAROUND
    "54001": InvalidInputError,  # statement_too_complex: a value is nested too deeply
    "40002": InvalidInputError,  # transaction_integrity_constraint_violation
    "40003": UnavailableError,  # statement_completion_unknown
}
_BY_CLASS: dict[str, type[MeshStorageError]] = {
    "08": UnavailableError,  # connection exception
    "22": InvalidInputError,  # data exception
    "23": InvalidInputError,  # integrity constraint violation: not null, check, exclusion
    "28": ConfigurationError,  # invalid authorization specification
    "40": SerializationError,  # transaction rollback: serialization failure, deadlock
    "53": UnavailableError,  # insufficient resources: disk full, too many connections
    "57": UnavailableError,  # operator intervention: shutdown, crash, cannot connect now
    "58": UnavailableError,  # system error: I/O
    "72": SerializationError,  # snapshot too old
}


_MISSING = (
    "A table or column is missing. If it belongs to mesh_storage, run: mesh-storage upgrade; if it belongs to your "
    "application, run your service's migrations."
)
_LOG_MISSING = (
    "The change log is missing: run mesh-storage upgrade. If that does not recreate it, it was dropped manually: as "
    "the owner, run DROP TABLE IF EXISTS mesh_changes, mesh_changes_epoch, mesh_revision, mesh_alembic_version; and "
    "upgrade again, which keeps all other data."
)
_WRONG_SCHEMA = "this function is for the tables of mesh_storage only"  # The trigger functions raise this message.
_SCHEMA_MOVED = (
    "A trigger expects the tables of mesh_storage in another schema. If you have renamed the schema or moved the "
    "tables, run, as their owner: mesh-storage repair. If a watched application table still fails, call watch_table "
    "for it again."
)
_CORRUPT = "The server found corrupt data: check the server log, and restore a backup."
_ADVICE = {
    "0A000": "The server does not support this operation; for the limits of a distributed database, see docs/citus.md.",
    "42501": "The database role lacks a privilege; grant it with mesh-storage roles (see docs/roles.md).",
    "42703": _MISSING,
    "428C9": "The server generates this column: omit its value, or declare it with Identity(always=False).",
    "42P01": _MISSING,
    "2200H": "A sequence is exhausted, so the server refuses new rows: change it and its column to bigint.",
    "25006": "the server is read-only: it is a standby or a demoted primary, or default_transaction_read_only is on.",
    "25P03": "The unit of work was idle for longer than idle_in_transaction_timeout, so the server ended it.",
    "53100": "A disk of the server is full, so the server refuses writes: free some disk space.",
    "53200": "The server is out of memory or lock slots (max_locks_per_transaction): use smaller units of work.",
    "53400": "A configured server limit, such as temp_file_limit, was exceeded.",
    "55P03": (
        "A lock was not available within lock_timeout. End the transaction that holds the lock, which may be in your "
        "own process, or increase the timeout."
    ),
    "XX001": _CORRUPT,
    "XX002": _CORRUPT,
}
"""Advice by SQLSTATE, for errors whose exception class does not make the remedy clear."""

# SQLSTATE 54000 (program_limit_exceeded) has several causes, including oversized values. When the PostgreSQL functions
# listed here raise 54000, the server has stopped assigning transaction IDs to prevent wraparound.
_WRAPAROUND = {("54000", "GetNewTransactionId"), ("54000", "GetNewMultiXactId")}
FREEZE = (
    "end old transactions, remove unused prepared transactions and replication slots, and run VACUUM in each "
    "database of the server (PostgreSQL manual, 'Preventing Transaction ID Wraparound Failures')"
)
"""The remedy for an approaching or enforced transaction ID wraparound limit."""
# A policy violation shares SQLSTATE 42501 with a missing privilege. The function's name is the same in every locale.
_POLICY_VIOLATED = ("42501", "ExecWithCheckOptions")
_POLICY_ADVICE = (
    "A row-level security policy rejects the row: select the row's tenant before the write, or change the policy (see "
    "docs/tenants.md)."
)
_UNDEFINED_OBJECT = "42704"
_LOCAL_JOIN = "joins between distributed and local tables"  # Citus does not translate its messages.
_LOCAL_JOIN_ADVICE = (
    "In a distributed database, a subquery on node states or messages cannot refer to another table. Replace "
    "Node.state.has(condition) with Node.id.in_(select(NodeState.node_id).where(condition))."
)
_FOREIGN_KEY_VIOLATION = "23503"
_UNIQUE_VIOLATION = "23505"
_OF_ROWS = ("23502", "23514")
# These errors mean that a pooler ran a statement in a different session from the one that prepared it.
_PREPARED_ELSEWHERE = ("26000", "42P05")
TOO_MANY_CONNECTIONS = "53300"
# These are the English messages of PostgreSQL, PgBouncer, Supavisor and RDS Proxy.
_CONNECTION_LIMIT = re.compile(
    "too many (clients already|connections)|remaining connection slots are reserved|no more connections allowed"
    "|max client connections reached|max clients reached",
    re.IGNORECASE,
)
_OPTIONS_REJECTED = re.compile("unsupported startup parameter(:| in) options|support command-line options")
NOT_SUPPORTED = "0A000"
# SQLSTATE 0A000 (feature_not_supported) has many causes. When `RevalidateCachedQuery` raises 0A000, the result type of
# a prepared statement has changed.
_RESULT_TYPE_CHANGED = (NOT_SUPPORTED, "RevalidateCachedQuery")
LOCK_NOT_AVAILABLE = "55P03"
IN_FAILED_TRANSACTION = "25P02"
INTERNAL_ERROR = "XX000"
"""The SQLSTATE of errors that have no specific code.

A COMMIT that fails with XX000 may still have succeeded, because Citus reports XX000 when a worker does not respond.
"""
# The Citus functions in `_SHARDS_CHANGED` raise XX000 if a table or shard was distributed, moved or split after a
# statement was planned. The functions in `_WORKER_FAILED` raise XX000 if a worker failed. Most other XX000 errors would
# recur on a retry.
_SHARDS_CHANGED = ("GetCitusTableCacheEntry", "LookupShardRelationFromCatalog")
_WORKER_FAILED = (
    "CheckRemoteTransactionsHealth",
    "ErrorIfPostCommitFailedShardPlacements",
    "MarkRemoteTransactionFailed",
    "ReportCopyError",
    "ReportResultError",
    "ScheduleNextPlacementExecution",
)


def is_stale_prepared_statement(error: MeshStorageError) -> bool:
    """Return whether an error means that a prepared statement is missing on the server or is outdated."""
    return error.sqlstate in _PREPARED_ELSEWHERE or (
        isinstance(error, UnavailableError) and error.sqlstate == NOT_SUPPORTED
    )


def translate(error: Exception) -> MeshStorageError:
    """Return the mesh_storage exception for an error of psycopg or SQLAlchemy.

    Raise the result `from` that error, so that the original message remains available as the cause.
    """
    if isinstance(error, MeshStorageError):
        return error
    if isinstance(error, sqlalchemy.exc.DBAPIError) and isinstance(error.orig, Exception):
        return translate(error.orig)
    if isinstance(error, psycopg.Error):
        return _translate_tenant_error(error) or _translate_psycopg(error)
    if isinstance(error, sqlalchemy.exc.StatementError) and isinstance(error.orig, (TypeError, ValueError)):
        return InvalidInputError("a parameter of the statement has the wrong type or value")
    if isinstance(error, sqlalchemy.exc.StatementError) and isinstance(error.orig, sqlalchemy.exc.InvalidRequestError):
        return InvalidInputError("a parameter of the statement has no value; see the cause")
    if isinstance(error, sqlalchemy.orm.exc.StaleDataError):
        table = re.search(r" on table ('[^']+')", str(error))
        return ConflictError(
            f"a row{f' of {table[1]}' if table else ''} that the session changed or deleted now has another version or "
            "no longer exists; read it and change it again",
            compared=error.compared if isinstance(error, StaleVersionError) else None,
        )
    if isinstance(error, (UnicodeError, OverflowError)):
        return InvalidInputError("a string is not valid Unicode, or a number is out of range")
    return MeshStorageError(f"{type(error).__name__} during a database operation; see the cause")


def waited_for(error: Exception, tables: Iterable[str] = ()) -> str:
    """Return a message suffix that names the row or tables on which a cancelled statement may have waited."""
    cancelled = error.orig if isinstance(error, sqlalchemy.exc.DBAPIError) else error
    context = cancelled.diag.context if isinstance(cancelled, psycopg.Error) else None
    # In every locale, the error context gives the row's tuple ID, followed by the table name.
    row = re.search(r"\(\d+,\d+\).*?(\w+)\W*$", context or "", re.MULTILINE)
    if row:
        return f", while it waited for another transaction to release its lock on a row of {row[1]}"
    return f", in a statement on {', '.join(sorted(tables))} that was slow or waited for a lock" if tables else ""


def connection_refused(error: Exception) -> tuple[MeshStorageError, Exception | None]:
    """Return the mesh_storage exception for a failed connection attempt, and the cause to chain to it.

    psycopg's original error references the half-open connection, which contains the password. The returned cause is
    therefore a copy of the error, without that reference. Raise the result outside the `except` block, so that the
    original error does not become its context.
    """
    original = error.orig if isinstance(error, sqlalchemy.exc.DBAPIError) else error
    for exception in (error, original):
        # Clear the traceback frames, which hold the half-open connection in a reference cycle. The connection's socket
        # would otherwise stay open until the next garbage collection.
        traceback.clear_frames(exception.__traceback__ if exception else None)
    return translate(error), copy.copy(original) if isinstance(original, psycopg.Error) else None


def _translate_psycopg(error: psycopg.Error) -> MeshStorageError:
    sqlstate = error.sqlstate
    (_, constraint) = get_table_and_constraint(error)
    if sqlstate is None:
        if isinstance(error, psycopg.OperationalError):
            return _connection_error(error)
        if isinstance(error, psycopg.DataError):
            return InvalidInputError("a value cannot be sent to the database")
        return MeshStorageError(f"{type(error).__name__} from psycopg; see the cause")
    if (sqlstate, error.diag.source_function) == _RESULT_TYPE_CHANGED:
        return UnavailableError(
            "the type of a column changed after this connection prepared its statements; retry on a new connection",
            sqlstate=sqlstate,
        )
    if sqlstate == INTERNAL_ERROR and error.diag.source_function in _SHARDS_CHANGED:
        return SerializationError(
            "a table was distributed, or a part of it moved to another server, while a statement ran; retry the unit "
            f"of work. PostgreSQL reports {error.diag.message_primary!r} (SQLSTATE {sqlstate})",
            sqlstate=sqlstate,
        )
    source = error.diag.source_function
    if source == "ReportConnectionError" or (sqlstate == INTERNAL_ERROR and source in _WORKER_FAILED):
        return UnavailableError(
            "a worker of the distributed database failed, or the connection to it was lost. PostgreSQL reports "
            f"{error.diag.message_primary!r} (SQLSTATE {sqlstate})",
            sqlstate=sqlstate,
        )
    kind = _BY_SQLSTATE.get(sqlstate) or _BY_CLASS.get(sqlstate[:2], MeshStorageError)
    advice = _find_advice(error, sqlstate) or inspect.getdoc(kind)
    if (sqlstate, error.diag.source_function) in _WRAPAROUND:
        kind = UnavailableError
        advice = f"The server refuses writes, to protect itself from wraparound: {FREEZE}."
    message = f"{advice} PostgreSQL reports {_redact_message(error)!r} (SQLSTATE {sqlstate}"
    message += (f", constraint {constraint})" if constraint else ")") + waited_for(error)
    if sqlstate in _PREPARED_ELSEWHERE:
        message += "; if a pooler in transaction mode is in use, set transaction_pooling"
    field = _field(error) if kind is InvalidInputError else None
    about = " of ".join(filter(None, [field, _describe_key(error)]))
    message = f"{about}: {message}" if about else message
    if kind in (AlreadyExistsError, MissingReferenceError):
        field = _find_key_field(error, is_unique=kind is AlreadyExistsError)
    return kind(message, field=field, sqlstate=sqlstate, constraint=constraint)


def _translate_tenant_error(error: psycopg.Error) -> MeshStorageError | None:
    sqlstate = error.sqlstate
    message = error.diag.message_primary or ""
    if sqlstate == _UNDEFINED_OBJECT and UNSELECTED in message:
        return ConfigurationError(
            "no tenant is selected, but the statement uses an isolated table; open the storage with tenant= and set "
            "that variable, or use PGOPTIONS on the command line (see docs/tenants.md)",
            sqlstate=sqlstate,
        )
    if (sqlstate, error.diag.source_function) != _POLICY_VIOLATED:
        return None
    if "USING" in message:  # An upsert has met a row that it may not update.
        return AlreadyExistsError(
            "the key is taken by a row of another tenant, or by one that a policy protects; use a key that is unique "
            f"across tenants. PostgreSQL reports {message!r} (SQLSTATE {sqlstate})",
            sqlstate=sqlstate,
        )
    if re.search(r"\bmesh_tenant\b", message):
        return InvalidInputError(
            "a row names another tenant than the selected one; leave its tenant unset, or select that tenant. "
            f"PostgreSQL reports {message!r} (SQLSTATE {sqlstate})",
            field="tenant",
            sqlstate=sqlstate,
        )
    return None


def _find_advice(error: psycopg.Error, sqlstate: str) -> str | None:
    if (sqlstate, error.diag.source_function) == _POLICY_VIOLATED:
        return _POLICY_ADVICE
    if sqlstate == NOT_SUPPORTED and _LOCAL_JOIN in (error.diag.message_primary or ""):
        return _LOCAL_JOIN_ADVICE
    is_of_watched_table = sqlstate in ("3F000", "42883") and ".mesh_log_change(" in (error.diag.internal_query or "")
    if is_of_watched_table or error.diag.message_primary == _WRONG_SCHEMA:
        return _SCHEMA_MOVED
    is_of_log = sqlstate == "42P01" and re.search(r"\bmesh_changes(_epoch)?\b", error.diag.message_primary or "")
    return _LOG_MISSING if is_of_log else _ADVICE.get(sqlstate)


def _redact_message(error: psycopg.Error) -> str | None:
    """Return the server's message. In a data exception, the quoted value is masked because it may be a secret."""
    message = error.diag.message_primary
    return QUOTED.sub('"..."', message) if message and (error.sqlstate or "").startswith("22") else message


def _describe_key(error: psycopg.Error) -> str | None:
    """Describe the key that caused a constraint violation, using the error's DETAIL field.

    For a duplicate or missing key, the description names the key's attributes. For a rejected row, the description is
    the row's key. Values are included only for library columns, because the value of an application column may be a
    secret.
    """
    table, _ = get_table_and_constraint(error)
    detail = error.diag.message_detail or ""
    if table is None:
        return None
    if error.sqlstate in _OF_ROWS and is_library_table(table) and (row := re.search(r"\(([^,]+),", detail)):
        return repr(row[1])  # In a library table, the first column is the key.
    # When deleting a referenced row fails, the DETAIL field lists the columns of the referenced table, but `table`
    # names the referencing table.
    is_about_table = error.sqlstate == _UNIQUE_VIOLATION or (
        error.sqlstate == _FOREIGN_KEY_VIOLATION and is_library_table(table)
    )
    if is_about_table and (key := KEY_DETAIL.match(detail)):
        columns = [column.strip('"') for column in key[1].split(", ")]
        if (table, columns) == ("nodes", ["mesh_id", "node_name"]):
            mesh_id, _, name = key[2].partition(", ")
            return f"Node.name {name!r} " + ("without a mesh" if mesh_id == "null" else f"in mesh {mesh_id!r}")
        names = ", ".join(attribute_of(table, column) or column for column in columns)
        return f"{names} {key[2]!r}" if len(columns) == 1 and is_library_table(table, columns[0]) else names
    return None


def _field(error: psycopg.Error) -> str | None:
    """Return the name of the attribute that the server rejected.

    The name is derived from the error's column name, or from a check constraint named `{table}_{column}_check`.
    """
    (table, constraint) = get_table_and_constraint(error)
    column = error.diag.column_name
    # PostgreSQL names a check on several columns `{table}_check`, followed by a number if that name is taken.
    if not column and constraint and constraint.rstrip("0123456789") != f"{table}_check":
        column = constraint.removeprefix(f"{table}_").removesuffix("_check")
    return table and column and (attribute_of(table, column) or column)


def _find_key_field(error: psycopg.Error, *, is_unique: bool) -> str | None:
    """Return the attributes of the unique key or foreign key that a write has violated."""
    table, constraint = get_table_and_constraint(error)
    if table is None:
        return None
    # The constraint's name comes first, because the server omits the DETAIL field under row-level security.
    columns = find_constraint_columns(table, constraint)
    if not columns and (key := KEY_DETAIL.match(error.diag.message_detail or "")):
        columns = [column.strip('"') for column in key[1].split(", ")]
        # If a referenced row cannot be deleted, the DETAIL field has the columns of that other table.
        if not is_unique and not has_foreign_key(table, columns):
            return None
    if (table, columns) == ("nodes", ["mesh_id", "node_name"]):
        return "Node.name"
    return ", ".join(attribute_of(table, column) or column for column in columns) or None


def get_table_and_constraint(error: psycopg.Error) -> tuple[str | None, str | None]:
    """Return the table name and the constraint name from a server error.

    If the table is a Citus shard of a mapped table, the shard ID suffix is removed from both names.
    """
    table = error.diag.table_name
    constraint = error.diag.constraint_name
    shard = re.fullmatch(r"(\w+)(_\d{6,})", table or "")
    if shard is None or shard[1] not in Base.metadata.tables:
        return table, constraint
    return shard[1], constraint and constraint.removesuffix(shard[2])


def is_connection_limit(message: str) -> bool:
    """Return whether a libpq message says that a server or pooler allows no more connections."""
    return _CONNECTION_LIMIT.search(message) is not None


def _connection_error(error: psycopg.OperationalError) -> MeshStorageError:
    if isinstance(error, psycopg.errors.ConnectionTimeout):
        return UnavailableError(
            "could not connect to the database within connect_timeout; check that the server is running and the "
            "address is right"
        )
    message = str(error).strip()
    if _OPTIONS_REJECTED.search(message):
        return ConfigurationError(
            "the URL leads to a connection pooler that rejects session options: set transaction_pooling to true, and "
            "remove any options from the URL. For migrations, grants, backup and restore, point the URL directly at "
            f"the server instead. The pooler reports: {message}"
        )
    if is_connection_limit(message):
        return UnavailableError(
            "the server allows no more connections: lower the pool_size of its clients, or raise its limit. It "
            f"reports: {message}",
            sqlstate=TOO_MANY_CONNECTIONS,
        )
    return UnavailableError(f"No connection to the database: {message}")
