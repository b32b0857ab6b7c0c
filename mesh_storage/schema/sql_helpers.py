"""Queries of the catalogs and changes of the schema, on a connection of psycopg or of SQLAlchemy alike.

Parameters are psycopg's, `%s` or `%(name)s`. Without any, a query is sent as it is, whatever names are in it.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any, TypeAlias

import psycopg
import sqlalchemy
import sqlalchemy.exc
from psycopg import sql

from mesh_storage.errors import translate

Driver: TypeAlias = psycopg.Connection[Any]
Connection: TypeAlias = Driver | sqlalchemy.Connection


def rows(connection: Connection, query: str, /, *parameters: object, **named: object) -> list[Any]:
    return [tuple(row) for row in _send(connection, query, parameters or named).fetchall()]


def column(connection: Connection, query: str, /, *parameters: object, **named: object) -> list[Any]:
    return [row[0] for row in rows(connection, query, *parameters, **named)]


def value(connection: Connection, query: str, /, *parameters: object, **named: object) -> Any:
    """Return the first column of the first row, or None if there is none."""
    return next(iter(column(connection, query, *parameters, **named)), None)


def execute(connection: Connection, *statements: str) -> None:
    for statement in statements:
        _send(connection, statement, None)


def oid_of(connection: Connection, relation: str) -> int | None:
    """Return the OID of what has this name in SQL, if anything has."""
    oid: int | None = value(connection, "SELECT to_regclass(%s)::oid::bigint", relation)
    return oid


def is_autocommit(connection: sqlalchemy.Connection) -> bool:
    return bool(getattr(connection.connection.dbapi_connection, "autocommit", False))


def is_permission_denied(error: sqlalchemy.exc.DBAPIError) -> bool:
    """Return whether an error of psycopg or psycopg2 reports a missing privilege."""
    return getattr(getattr(error.orig, "diag", None), "sqlstate", None) == psycopg.errors.InsufficientPrivilege.sqlstate


def quoted(*name: str) -> str:
    """Return a name as SQL; with its schema, if that comes first."""
    return sql.Identifier(*name).as_string()


def literals(*texts: str) -> str:
    return ", ".join(sql.Literal(text).as_string() for text in texts)


def numbers(oids: Iterable[int]) -> str:
    """Return what stands between the brackets of IN."""
    return ", ".join(map(str, oids)) or "NULL"


@contextmanager
def translated() -> Generator[None]:
    """Raise our errors in place of those of the database."""
    try:
        yield
    except (psycopg.Error, sqlalchemy.exc.DBAPIError) as error:
        raise translate(error) from error


def _send(connection: Connection, query: str, parameters: Any) -> Any:
    if isinstance(connection, sqlalchemy.Connection):
        options = {"no_parameters": not parameters}
        return connection.exec_driver_sql(query, parameters or None, execution_options=options)
    return connection.execute(query.encode(), parameters or None)
