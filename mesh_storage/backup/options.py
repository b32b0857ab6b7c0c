"""What backup, restore and verification are given: a path, a number of jobs, and whom to tell the progress."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeAlias

from mesh_storage.errors import InvalidInputError, UnavailableError

JOBS = 4
"""Default number of parallel jobs."""
_MOST_JOBS = 64
DISK_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)


@dataclass(frozen=True, slots=True)
class Progress:
    """The progress of a backup or restore."""

    step: str
    """`dump` and `load` count rows, `sum` and `check` count files, `index` counts indexes and constraints."""
    done: int
    """How many there are already."""
    total: int
    """How many there will be at the end of the step."""


Report: TypeAlias = Callable[[Progress], None]
"""What is told the progress; an error that it raises ends the work."""


def check_jobs(jobs: int) -> None:
    """Validate the number of jobs.

    Raises:
        InvalidInputError: It is out of range.
    """
    if not isinstance(jobs, int) or isinstance(jobs, bool) or not 1 <= jobs <= _MOST_JOBS:
        raise InvalidInputError(f"jobs must be from 1 to {_MOST_JOBS}", field="jobs")


def checked_report(progress: Report | None) -> Report:
    """Return what is called with the progress.

    Raises:
        InvalidInputError: It cannot be called.
    """
    if progress is None:
        return lambda _progress: None
    if not callable(progress):
        raise InvalidInputError(
            f"progress must be a function that takes a Progress, not {type(progress).__name__}", field="progress"
        )
    return progress


def check_flag(field: str, value: object) -> None:
    if not isinstance(value, bool):
        raise InvalidInputError(f"{field} must be True or False, not {type(value).__name__}", field=field)


def checked_path(path: str | os.PathLike[str]) -> Path:
    """Return the absolute path of a backup, if the file system can store it."""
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
    """Translate the errors of files during a block."""
    try:
        yield
    except OSError as error:
        if error.errno in DISK_FULL:
            raise disk_full(path) from error
        raise InvalidInputError(f"the path {str(path)!r} cannot be used: {error.strerror}", field="path") from error


def disk_full(path: Path) -> UnavailableError:
    """Return the error for a path on a full disk; not retryable, since a retry would fail again."""
    return UnavailableError(
        f"the disk is full, or a file size limit was reached, at {str(path)!r}; all files were removed", retryable=False
    )
