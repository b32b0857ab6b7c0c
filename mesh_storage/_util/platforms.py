"""Everything that the library does differently on Linux, macOS and Windows. Other modules do not test the platform."""

import asyncio
import errno
import functools
import os
import select
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import IO, Protocol

from mesh_storage.errors import ConfigurationError

_IS_WINDOWS = sys.platform == "win32"
HAS_BUNDLED_SERVER = not _IS_WINDOWS
PROGRAM_SUFFIX = ".exe" if _IS_WINDOWS else ""
CLIENT_TOOLS_PACKAGE = {
    "win32": "the command line tools of PostgreSQL {}, and add their directory to PATH",
    "darwin": "postgresql@{} with Homebrew",
}.get(sys.platform, "postgresql-client-{}")
"""The package that provides pg_dump of a given major version."""
LOCKS_IGNORE_SIGNALS = _IS_WINDOWS
"""Whether Ctrl-C cannot interrupt a thread that waits for a lock. Such a wait is also limited to 49 days."""
LIBPQ_SPLITS_WRITES = _IS_WINDOWS
"""Whether a non-blocking libpq connection returns after each 64 KiB that it writes, even if the socket takes more."""

POLLIN: int = getattr(select, "POLLIN", 1)
POLLOUT: int = getattr(select, "POLLOUT", 4)

monotonic_clock: Callable[[], float]
"""A clock that keeps running while the machine sleeps. `time.monotonic` does so only on Windows."""
if sys.platform == "linux":
    monotonic_clock = functools.partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    monotonic_clock = functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC_RAW)
else:
    monotonic_clock = functools.partial(time.monotonic)


class Poll(Protocol):
    """The methods of `select.poll` that the library uses. The `selectors` module would slow down every statement."""

    def register(self, fileno: int, events: int, /) -> None: ...

    def poll(self, milliseconds: int, /) -> list[tuple[int, int]]: ...


class _SelectPoll:
    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, fileno: int, events: int, /) -> None:
        self._events[fileno] = events

    def poll(self, milliseconds: int, /) -> list[tuple[int, int]]:
        readers = [fileno for fileno, events in self._events.items() if events & POLLIN]
        writers = [fileno for fileno, events in self._events.items() if events & POLLOUT]
        try:
            # Windows reports a failed connection attempt only in the third list.
            readable, writable, failed = select.select(readers, writers, writers, milliseconds / 1000)
        except OSError:  # `poll` reports a closed socket as ready, so that libpq raises the error.
            return [*self._events.items()]
        return [(fileno, self._events[fileno]) for fileno in {*readable, *writable, *failed}]


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork`, unless the platform cannot fork."""
    if register := getattr(os, "register_at_fork", None):
        register(**hooks)


def create_poll() -> Poll:
    """Return an object that waits for sockets. `select.poll` is looked up each time, because gevent may patch it."""
    create: Callable[[], Poll] = getattr(select, "poll", _SelectPoll)
    return create()


def check_event_loop(loop: object) -> None:
    """Raise `ConfigurationError` for the default event loop of Windows, which cannot wait for libpq's sockets."""
    if isinstance(loop, getattr(asyncio, "ProactorEventLoop", ())):
        raise ConfigurationError(
            "AsyncMeshStorage cannot run on the ProactorEventLoop, the default on Windows; use a SelectorEventLoop, "
            "for example with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop), or with uvicorn --loop "
            "asyncio:SelectorEventLoop"
        )


def check_bundled_server() -> None:
    """Raise `ConfigurationError` where the bundled server cannot run."""
    if not HAS_BUNDLED_SERVER:
        raise ConfigurationError(
            "the local PostgreSQL (embedded: or memory:) does not run on Windows; install PostgreSQL or "
            "start it in a container, and set MESH_STORAGE_URL (for the databases of tests, MESH_STORAGE_TEST_URL) "
            "to its postgresql:// URL"
        )


def text_for_program(value: bytes) -> str:
    """Return the argument or environment variable that a C program receives as these bytes."""
    return value.decode("mbcs", "replace") if os.name == "nt" else os.fsdecode(value)


def enlarge_pipe(pipe: IO[bytes], size: int) -> None:
    """Enlarge a pipe if possible. `Popen(pipesize=...)` would fail if the user's pipes have reached their limit."""
    if sys.platform == "linux":
        import fcntl

        with suppress(OSError):
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, size)


def is_broken_pipe(error: OSError) -> bool:
    """Return whether a write failed because the reader has closed the pipe."""
    return isinstance(error, BrokenPipeError) or (_IS_WINDOWS and error.errno == errno.EINVAL)


def sync_directory(path: Path) -> None:
    """Flush a directory's entries to disk. Windows cannot open a directory, and journals its entries anyway."""
    if not _IS_WINDOWS:
        directory = os.open(path, os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
