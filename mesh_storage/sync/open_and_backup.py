"""What blocks for long, and so runs in a thread on asyncio: opening a storage, and backups."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from mesh_storage import schema
from mesh_storage.postgres.connect.target import Server
from mesh_storage.settings import Settings
from mesh_storage.sync.bootstrap import open_server

if TYPE_CHECKING:  # not imported at run time, so that only a backup pays for it
    from mesh_storage.backup import Report

T = TypeVar("T")


def open_storage(settings: Settings, make: Callable[[Server], T]) -> T:
    """Locate or start the server, check or deploy its schema, and `make` a storage of it; else close the server."""
    server = open_server(settings)
    try:
        server = schema.ensure(server)
        return make(server)
    except BaseException:
        server.close()
        raise


def run_with_progress(work: Callable[[Report | None], T], progress: Report | None) -> T:
    """Run work that reports its progress; an exception raised by `progress` stops it."""
    return work(progress)
