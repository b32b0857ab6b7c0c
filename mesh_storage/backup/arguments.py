"""Validate the arguments of backup, restore and verify."""

import errno
import os
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from mesh_storage._postgres.bootstrap import opened
from mesh_storage._postgres.connect.target import Server
from mesh_storage.errors import ConfigurationError, InvalidInputError, UnavailableError
from mesh_storage.settings import Settings

JOBS = 4
"""Default number of parallel jobs."""
_MAX_JOBS = 64
DISK_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a backup or restore."""

    step: str
    """The current step. `dump` and `load` count rows, `sum` and `check` count files, and `index` counts indexes and
    constraints."""
    done: int
    """The number of items (rows, files or indexes) completed so far in this step."""
    total: int
    """The total number of items (rows, files or indexes) in this step."""


type Report = Callable[[Progress], None]
"""A progress callback of a backup or restore."""


def open_url(url: object, *, create: bool) -> closing[Server]:
    """Return a context manager for the server whose URL or settings were passed as `server`."""
    if not isinstance(url, str | Settings | ConfigurationError):  # See `as_secret_url`.
        raise InvalidInputError(
            f"server must be a database URL (a str or a sqlalchemy.URL) or Settings, not {type(url).__name__}",
            field="server",
        )
    return opened(url, create=create)


def check_jobs(jobs: int) -> None:
    """Validate the number of jobs.

    Raises:
        InvalidInputError: `jobs` is not an integer from 1 to 64.
    """
    if not isinstance(jobs, int) or isinstance(jobs, bool) or not 1 <= jobs <= _MAX_JOBS:
        raise InvalidInputError(f"jobs must be from 1 to {_MAX_JOBS}", field="jobs")


def checked_report(progress: Report | None) -> Report:
    """Validate the progress callback and return it, or return a no-op callback if `progress` is None.

    Raises:
        InvalidInputError: `progress` is not callable.
    """
    if progress is None:
        return lambda _progress: None
    if not callable(progress):
        raise InvalidInputError(
            f"progress must be a function that takes a Progress, not {type(progress).__name__}", field="progress"
        )
    return progress


def checked_path(path: str | os.PathLike[str]) -> Path:
    """Validate a backup path and return it as an absolute path."""
    try:
        absolute = Path(path).absolute()
        name = os.fsencode(absolute)
    except (TypeError, UnicodeError) as error:
        raise InvalidInputError("path must be a str or Path that the file system can store", field="path") from error
    if b"\0" in name:
        raise InvalidInputError("path must not contain NUL", field="path")
    return absolute


@contextmanager
def path_errors(path: Path) -> Generator[None]:
    """Translate an `OSError` raised in the block into a library exception that names `path`."""
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FULL:
            raise disk_full(path) from error
        raise InvalidInputError(f"the path {str(path)!r} cannot be used: {error.strerror}", field="path") from error


def disk_full(path: Path) -> UnavailableError:
    """Return the error for a full disk. The error is not marked as retryable, because a retry would fail too."""
    return UnavailableError(
        f"the disk is full, or a file size limit was reached, at {str(path)!r}; all files were removed", retryable=False
    )
