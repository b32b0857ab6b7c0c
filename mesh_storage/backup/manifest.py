"""The manifest of a backup: its origin, its expected contents, and the checksums of its files."""

from __future__ import annotations

import hashlib
import json
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from io import BufferedReader
from pathlib import Path
from typing import Annotated, Self, cast

from pydantic import BaseModel, ConfigDict, Field

from mesh_storage.backup.client_tools import major
from mesh_storage.backup.options import path_errors
from mesh_storage.errors import InvalidInputError, NotFoundError

FORMAT = 1
FORMAT_WITH_OWN = 2
"""That of a backup with tables of a service's own, which earlier releases refuse by this number."""
_NAME = "manifest.json"
_LONGEST = 16 << 20
"""Bytes of a manifest; one of ours has a few thousand, and more with a service's own functions."""

Version = Annotated[str, Field(pattern="^[0-9]{1,4}")]
Number = Annotated[int, Field(ge=0, lt=1 << 63)]


class _Strict(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class Dependency(_Strict):
    """Something that tables need before they can be created, such as a type, a function or an extension."""

    kind: str
    names: list[str]
    arguments: list[str]
    """With `kind` and `names`, what PostgreSQL's `pg_get_object_address` finds it by."""
    definition: str


class SequenceState(_Strict):
    """How far a sequence of a service's own tables had come."""

    name: tuple[str, str]
    """Its PostgreSQL schema, and its own name."""
    last: int
    given: bool
    """Whether `last` was given to a row; otherwise, it is the next one."""


class ServicePart(_Strict):
    """What a backup has of the tables of a service's own."""

    tables: dict[str, tuple[str, str]]
    """The PostgreSQL schema and the name of each, by its name in `rows`."""
    revisions: dict[str, list[str]]
    """The revisions in each version table of the service's, by its name in `rows`."""
    sequences: list[SequenceState]
    needs: list[Dependency]
    """In the order in which they can be created."""


class Manifest(_Strict):
    """The manifest of a backup, stored next to its dump."""

    format: int = FORMAT
    """The version of the backup format."""
    created: datetime
    """The time of its snapshot, by the database's clock."""
    revision: Annotated[str, Field(pattern=r"^\w+$")]
    """The schema revision."""
    namespace: str
    """The PostgreSQL schema of the tables, usually `public`."""
    server_version: Version
    tool_version: Version
    """The version of pg_dump."""
    size: Number
    """The total size of the tables and indexes in the database, in bytes."""
    rows: dict[str, Number]
    """The number of rows of each table; one outside of `namespace` is called `SCHEMA.TABLE`."""
    definitions: dict[str, str]
    """The definitions of the domains and functions that the tables need."""
    references: dict[str, str]
    """The foreign keys to other systems' tables, with those tables."""
    own: ServicePart | None = None
    files: dict[str, str] = {}
    """The SHA-256 of each file, by its path in the backup."""
    sha256: str = ""
    """The SHA-256 of the rest of this manifest."""

    @property
    def own_tables(self) -> dict[str, tuple[str, str]]:
        """The PostgreSQL schema and the name of each table of the service's own, by its name in `rows`."""
        return self.own.tables if self.own else {}

    @property
    def ours(self) -> dict[str, tuple[str, str]]:
        """Those of each table of this library."""
        return {table: (self.namespace, table) for table in self.rows if table not in self.own_tables}

    @property
    def tool_major(self) -> int:
        """The major version of pg_dump; pg_restore must be as new."""
        return major(self.tool_version)

    @classmethod
    def read(cls, backup: Path) -> Self:
        """Read the manifest of a backup.

        Raises:
            NotFoundError: No backup was found.
            InvalidInputError: It cannot be read, was altered, or has a newer format than this code supports.
        """
        with path_errors(backup):
            try:
                (backup / _NAME).lstat()
                with _open(backup, _NAME) as file:
                    content = file.read(_LONGEST + 1)
            except (FileNotFoundError, NotADirectoryError):
                raise NotFoundError("Backup", str(backup), message=f"no backup found at {str(backup)!r}") from None
        if len(content) > _LONGEST:
            raise _damaged(backup, f"its manifest is longer than {_LONGEST >> 20} MB")
        try:
            # Reads what editors and shells make of it too: another encoding of Unicode, with or without its mark.
            fields: object = json.loads(content)
        except (ValueError, RecursionError):
            raise _damaged(backup, "its manifest was altered: it is no JSON of ours") from None
        number: object = cast("dict[str, object]", fields).get("format") if isinstance(fields, dict) else None
        if isinstance(number, int) and number not in (FORMAT, FORMAT_WITH_OWN):
            known = f"this mesh_storage supports formats {FORMAT} and {FORMAT_WITH_OWN}"
            raise _damaged(backup, f"its format is {str(number)[:20]}; {known}")
        with suppress(ValueError):  # pydantic's errors too
            manifest = cls.model_validate(fields)
            if manifest.sha256 == _own_checksum(manifest):
                return manifest
        raise _damaged(backup, "its manifest was altered")

    def write(self, backup: Path, progress: Callable[[int, int], None]) -> Self:
        """Add the checksums of a backup's files to the manifest, and write it next to them."""
        names, files = sorted(_files(backup)), dict[str, str]()
        for name in names:
            files[name] = _checksum(backup, name)
            progress(len(files), len(names))
        listed = self.model_copy(update={"files": files})
        complete = listed.model_copy(update={"sha256": _own_checksum(listed)})
        with (backup / _NAME).open("x", encoding="utf-8") as file:
            file.write(complete.model_dump_json(indent=2, exclude_none=True) + "\n")
            file.flush()
            os.fsync(file.fileno())
        return complete

    def verify_files(self, backup: Path, progress: Callable[[int, int], None]) -> None:
        """Compare the files of a backup with their checksums.

        Raises:
            InvalidInputError: A file is missing, unexpected, unreadable, truncated or altered.
        """
        with path_errors(backup):
            names = set(_files(backup)) - {_NAME}
            if names != self.files.keys():
                different = ", ".join(map(repr, sorted(names ^ self.files.keys())))
                raise _damaged(backup, f"files are missing or were added: {different}")
            for number, name in enumerate(sorted(names), 1):
                if _checksum(backup, name) != self.files[name]:
                    raise _damaged(backup, f"the file {name!r} was truncated or altered")
                progress(number, len(names))


def _own_checksum(manifest: Manifest) -> str:
    # Without tables of a service's own, it is what earlier releases read and write.
    rest = manifest.model_copy(update={"sha256": ""}).model_dump_json(exclude_none=True)
    return hashlib.sha256(rest.encode()).hexdigest()


def _files(backup: Path) -> Iterator[str]:
    return (str(path.relative_to(backup)) for path in backup.rglob("*") if not path.is_dir())


def _checksum(backup: Path, name: str) -> str:
    with _open(backup, name) as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _open(backup: Path, name: str) -> BufferedReader:
    """Open a file of a backup, which may be a link to one; anything else could keep the reader waiting for ever."""
    path = backup / name
    try:
        plain = stat.S_ISREG(path.stat().st_mode)
    except FileNotFoundError:
        raise _damaged(backup, f"{name!r} is a link to a file that is not there") from None
    if not plain:
        raise _damaged(backup, f"{name!r} is no plain file")
    return path.open("rb")


def _damaged(backup: Path, reason: str) -> InvalidInputError:
    return InvalidInputError(f"the backup {str(backup)!r} cannot be used: {reason}", field="path")
