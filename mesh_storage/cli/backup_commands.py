"""`mesh-storage backup`, `restore` and `verify`."""

import argparse
from collections.abc import Callable, Generator
from contextlib import contextmanager

from mesh_storage import backup, schema
from mesh_storage._postgres.connect.target import Server
from mesh_storage.backup import Progress
from mesh_storage.backup.manifest import Manifest
from mesh_storage.cli.output import Answer, Exit, progress_bar


def back_up(options: argparse.Namespace, server: Server) -> Answer:
    with _progress_bar() as progress:
        manifest = backup.backup(
            server,
            options.path,
            tables=options.table or None,
            jobs=options.jobs,
            verify=options.verify,
            progress=progress,
        )
    return _backup_result("written and verified" if options.verify else "written", options.path, manifest)


def restore(options: argparse.Namespace, server: Server) -> Answer:
    with _progress_bar() as progress:
        manifest = backup.restore(
            server,
            options.path,
            overwrite=options.overwrite,
            overwrite_all=options.overwrite_all,
            jobs=options.jobs,
            progress=progress,
        )
    upgraded = "" if manifest.revision == schema.head() else f", upgraded to {schema.head()}"
    return _backup_result("restored", options.path, manifest, upgraded)


def verify(options: argparse.Namespace) -> Answer:
    with _progress_bar() as progress:
        manifest = backup.verify(options.path, jobs=options.jobs, progress=progress)
    return _backup_result("verified", options.path, manifest)


def _backup_result(done: str, path: str, manifest: Manifest, more: str = "") -> Answer:
    fields = {"path": path, "created": manifest.created.isoformat()}
    fields |= manifest.model_dump(include={"revision", "server_version", "tool_version", "rows"})
    rows = sum(manifest.rows.values())
    taken = f"{manifest.created:%Y-%m-%d %H:%M:%S %Z}"
    return Exit.OK, fields, f"{done}: {path} ({rows:,} rows, schema {manifest.revision}, taken {taken}{more})"


@contextmanager
def _progress_bar() -> Generator[Callable[[Progress], None]]:
    with progress_bar("starting") as report:
        yield lambda progress: report(progress.step, progress.done, progress.total)
