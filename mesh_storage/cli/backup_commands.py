"""`mesh-storage backup`, `restore` and `verify`."""

import argparse
import logging
from collections.abc import Callable, Generator
from contextlib import contextmanager

from mesh_storage import backup, schema
from mesh_storage._postgres.connect.target import Server
from mesh_storage.backup import Progress
from mesh_storage.backup.manifest import Manifest
from mesh_storage.cli.output import Answer, Exit, progress_bar


def back_up(options: argparse.Namespace, server: Server) -> Answer:
    with _progress_bar() as progress, _hide_logged_differences():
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
    with _progress_bar() as progress, _hide_logged_differences():
        manifest = backup.restore(
            server,
            options.path,
            overwrite=options.overwrite,
            overwrite_all=options.overwrite_all,
            skip_settings=options.skip_settings,
            jobs=options.jobs,
            progress=progress,
        )
    upgraded = "" if manifest.revision == schema.head() else f", upgraded to {schema.head()}"
    return _backup_result("restored", options.path, manifest, upgraded)


def verify(options: argparse.Namespace) -> Answer:
    with _progress_bar() as progress, _hide_logged_differences():
        manifest = backup.verify(options.path, jobs=options.jobs, progress=progress)
    return _backup_result("verified", options.path, manifest)


def _backup_result(done: str, path: str, manifest: Manifest, more: str = "") -> Answer:
    fields = {"path": path, "created": manifest.created.isoformat()}
    fields |= manifest.model_dump(include={"revision", "server_version", "tool_version", "rows", "differences"})
    rows = sum(manifest.rows.values())
    taken = f"{manifest.created:%Y-%m-%d %H:%M:%S %Z}"
    lines = [f"{done}: {path} ({rows:,} rows, schema {manifest.revision}, taken {taken}{more})"]
    if manifest.differences:
        lines.append("The restored database differs from the backup:")
    for difference in manifest.differences:
        lines.append(f"- {difference.description}")
        if difference.statement:
            lines.append(f"  {difference.statement}")
    return Exit.OK, fields, "\n".join(lines)


@contextmanager
def _hide_logged_differences() -> Generator[None]:
    """Keep the warnings about differences off the terminal, because the command's result lists them."""

    def is_shown(record: logging.LogRecord) -> bool:
        return record.levelno != logging.WARNING or getattr(record, "event", None) != "restore"

    handler = logging.lastResort or logging.NullHandler()  # The command line configures no handler of its own.
    handler.addFilter(is_shown)
    try:
        yield
    finally:
        handler.removeFilter(is_shown)


@contextmanager
def _progress_bar() -> Generator[Callable[[Progress], None]]:
    with progress_bar("starting") as report:
        yield lambda progress: report(progress.step, progress.done, progress.total)
