"""Long blocking operations (opening a storage, backups), which the async API runs in a thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from mesh_storage import schema
from mesh_storage._postgres.connect.target import Server
from mesh_storage.settings import Settings
from mesh_storage.sync._lifecycle.bootstrap import open_server

if TYPE_CHECKING:  # This is not imported at run time, so that the backup package is loaded only when needed.
    from mesh_storage.backup import Report

T = TypeVar("T")


def open_storage(settings: Settings, make: Callable[[Server], T]) -> T:
    """Locate or start the server, check or create its schema, and return `make(server)`. Close the server on error."""
    server = open_server(settings)
    try:
        server = schema.ensure(server)
        return make(server)
    except BaseException:
        server.close()
        raise


def lazy_class(storage_class: type[T]) -> type[T]:
    """Return the class unchanged. The async API makes a lazy storage awaitable."""
    return storage_class


def run_with_progress(work: Callable[[Report | None], T], progress: Report | None) -> T:
    """Run `work` with a progress callback. An exception raised by `progress` stops the work."""
    return work(progress)
