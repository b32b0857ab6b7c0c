"""Spool rows to a temporary file, so that a large result is fetched in one pass but not held in memory."""

import pickle
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from typing import IO, Self

from mesh_storage._postgres.statement import Row
from mesh_storage.errors import MeshStorageError

_IN_MEMORY_BYTES = 2**22


class Spool:
    """Batches of rows that are written once and then read back. Small results stay in memory."""

    def __init__(self) -> None:
        self._first: list[Row] = []
        self._file: IO[bytes] | None = None
        self._parts = 0

    def append(self, rows: list[Row]) -> None:
        if self._parts:
            self._write(rows)
        else:  # Most results have one part. Pickling it would add to the cost of waking each watch.
            self._first = rows
        self._parts += 1

    def _write(self, rows: list[Row]) -> None:
        # The file never has a name in the file system, so other processes cannot open it.
        self._file = self._file or tempfile.SpooledTemporaryFile(_IN_MEMORY_BYTES)  # noqa: SIM115 - see `__exit__`
        try:
            pickle.dump(rows, self._file, pickle.HIGHEST_PROTOCOL)
            self._file.flush()
        except OSError as error:
            raise MeshStorageError(
                "could not write a temporary file for a large result; set TMPDIR to a directory with free space"
            ) from error

    def __iter__(self) -> Iterator[list[Row]]:
        if self._parts:
            yield self._first
        if self._file is not None:
            self._file.seek(0)
            for _ in range(self._parts - 1):
                yield pickle.load(self._file)  # noqa: S301 - written by this process

    def __len__(self) -> int:
        return self._parts

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._first = []
        if self._file is not None:
            with suppress(OSError):  # Flushing the remaining data fails if the disk is full.
                self._file.close()
