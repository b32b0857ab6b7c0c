"""Change the schema from an application's revision with one DO block, which is atomic and also works with `--sql`.

A block must contain no percent sign, which some offline configurations double, and no colon before a name.
"""

import re
from typing import Protocol

import sqlalchemy.exc

from mesh_storage.errors import ConfigurationError, InvalidInputError, MeshStorageError, SchemaMismatchError

_ERRORS_BY_SQLSTATE: dict[str, type[MeshStorageError]] = {
    "22023": InvalidInputError,  # invalid_parameter_value
    "42501": ConfigurationError,  # insufficient_privilege
    "42883": SchemaMismatchError,  # undefined_function
    "0A000": ConfigurationError,  # feature_not_supported
}
"""Maps the SQLSTATEs that a block raises explicitly to library exceptions."""


class Operations(Protocol):
    """The part of Alembic's `op` interface that the library's operations use."""

    def execute(self, sqltext: str, /) -> None:
        """Execute a statement, or write it to the SQL script in offline mode."""
        ...


def execute_block(op: Operations, block: str) -> None:
    """Execute a DO block, and translate the errors that it raises explicitly."""
    try:
        op.execute(block)
    except sqlalchemy.exc.DBAPIError as error:
        report = getattr(error.orig, "diag", None)
        if report is None or report.source_function != "exec_stmt_raise" or report.sqlstate not in _ERRORS_BY_SQLSTATE:
            raise
        raise _ERRORS_BY_SQLSTATE[report.sqlstate](report.message_primary) from error


def escape_literal(text: str) -> str:
    """Return an escaped SQL string literal that contains nothing SQLAlchemy could parse as a parameter or quote."""
    return f"""E'{re.sub(r"[^A-Za-z0-9_. -]", lambda match: f"{chr(92)}U{ord(match[0]):08X}", text)}'"""
