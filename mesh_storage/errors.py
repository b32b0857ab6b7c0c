"""The exceptions of mesh_storage. `_postgres/error_translation.py` converts database errors to them."""

import inspect
import re
from typing import Literal

import sqlalchemy.orm.exc

from mesh_storage._redaction import printable

_ID = re.compile(r"[a-z]+_[0-9A-Z]{26}")

Committed = Literal["no", "unknown", "locally"]


class MeshStorageError(Exception):
    """A storage operation failed."""

    sqlstate: str | None = None
    """The server's SQLSTATE."""
    constraint: str | None = None
    """The violated constraint."""
    field: str | None = None
    """The rejected attribute or parameter, such as `Node.name`, if known. Commas separate those of a composite key."""
    index: int | None = None
    """The position of the rejected object in the argument of a call such as `add_many`, if known."""
    retryable: bool = False
    """Whether the same work may succeed if retried in a new unit of work."""
    committed: Committed = "no"
    """Whether the transaction was committed despite the error: `no`, `unknown` or `locally`.

    See docs/semantics.md.
    """

    def __init__(
        self,
        *args: object,
        field: str | None = None,
        sqlstate: str | None = None,
        constraint: str | None = None,
        retryable: bool | None = None,
        committed: Committed = "no",
    ) -> None:
        super().__init__(*(args or (inspect.getdoc(type(self)),)))
        self.field = field
        self.sqlstate = sqlstate
        self.constraint = constraint
        if retryable is not None:
            self.retryable = retryable
        if committed != "no":
            self.committed = committed

    def __str__(self) -> str:
        return printable(super().__str__())


class NotFoundError(MeshStorageError):
    """No object has this key."""

    def __init__(self, entity: str, key: object, *, by_name: bool = False, message: str | None = None) -> None:
        super().__init__(entity, key)
        self._message = message
        self._is_by_id = entity in ("Mesh", "Node") and not by_name
        self.entity = entity
        """The class name of the model that was queried."""
        self.key = key
        """The key that was looked up."""

    def __str__(self) -> str:
        hint = ""
        if self._is_by_id and isinstance(self.key, str) and not _ID.fullmatch(self.key):
            hint = "; this lookup is by id, so use get_by_name() to look up a name"
        return self._message or f"there is no {self.entity} for {self.key!r}{hint}"


class AlreadyExistsError(MeshStorageError):
    """A row with the same unique key already exists."""


class ConflictError(MeshStorageError):
    """The stored data is not what the caller expected."""

    def __init__(
        self,
        *args: object,
        actual: int | None = None,
        holder: bytes | None = None,
        compared: object = None,
        sqlstate: str | None = None,
        constraint: str | None = None,
        retryable: bool | None = None,
    ) -> None:
        super().__init__(*args, sqlstate=sqlstate, constraint=constraint, retryable=retryable)
        self.actual = actual
        """The stored version, 0 for a missing entry, or None if no version was involved."""
        self.holder = holder
        """The current holder of a lease that could not be acquired or was lost, or None."""
        self.compared = compared
        """Identifies the object and the expected version in a version conflict."""


class InvalidInputError(MeshStorageError, ValueError):
    """A value cannot be stored as given."""


class MissingReferenceError(MeshStorageError):
    """A foreign key refers to a row that does not exist, or still refers to a row that would be deleted."""


class UnavailableError(MeshStorageError):
    """The database cannot be reached, or the connection to it was lost."""

    retryable = True
    """True, because the database may become available again. False if a retry cannot help, as with a full disk."""


class SerializationError(MeshStorageError):
    """A serialization failure or deadlock with a concurrent transaction; retry the unit of work."""

    retryable = True
    """Whether a retry may succeed."""


class StorageTimeoutError(MeshStorageError):
    """The operation exceeded its timeout."""


class CompactedError(MeshStorageError):
    """The cursor is too old for the change log, or belongs to another database; restart without a cursor."""


class SchemaMismatchError(MeshStorageError):
    """The database schema is not compatible with this version of mesh_storage."""


class ConfigurationError(MeshStorageError):
    """A setting is missing or invalid."""


class ClosedError(MeshStorageError):
    """This storage or unit of work is closed."""


class StaleVersionError(sqlalchemy.orm.exc.StaleDataError):
    """SQLAlchemy's `StaleDataError`, extended with the row versions that the session expected."""

    def __init__(self, message: str, compared: object) -> None:
        super().__init__(message)
        self.compared = compared
