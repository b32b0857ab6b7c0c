"""`mesh-storage import` and `mesh-storage export`."""

import argparse
import gc
import sys
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import asdict

from mesh_storage import MeshStorage, MeshStorageError, topology
from mesh_storage._util import platforms
from mesh_storage.cli.data.display import counted, warn
from mesh_storage.cli.data.editing import mesh_named
from mesh_storage.cli.output import Answer, Exit, discard_output, progress_bar
from mesh_storage.topology.columns import SINGULAR, quoted
from mesh_storage.topology.records import KINDS


@contextmanager
def _fewer_garbage_collections() -> Generator[None]:
    """Collect garbage less often. The rows of a file stay alive, so scanning them repeatedly frees no memory."""
    thresholds = gc.get_threshold()
    gc.set_threshold(200_000)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)


@contextmanager
def _explain_memory_errors(remedy: str) -> Generator[None]:
    try:
        yield
    except MemoryError as error:
        traceback.clear_frames(error.__traceback__)  # Free the rows, so that the message can be printed.
        raise MeshStorageError(f"the command ran out of memory; allow it more memory, or {remedy}") from None


@_explain_memory_errors("import the file in parts")
def import_file(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    try:
        with _fewer_garbage_collections(), progress_bar("reading") as report:
            result = topology.import_file(
                storage,
                options.files,
                mesh=options.mesh,
                dry_run=options.dry_run,
                progress=report,
                format=options.format,
                columns=dict(options.column),
                labels=dict(options.label),
                strict=options.strict,
                sheet=options.sheet,
                create_nodes=options.create_nodes,
                encoding=options.encoding,
            )
    except topology.InvalidFileError as error:
        if not options.json:
            raise
        problems = [asdict(problem) for problem in error.problems]
        failure = {"error": type(error).__name__, "message": str(error), "problems": problems, "options": error.options}
        return Exit.FAILED, failure, None
    warn(options, *result.warnings)
    fields = {"dry_run": options.dry_run} | asdict(result)
    lines = [
        "{kind}: {added:,} added, {changed:,} changed, {unchanged:,} unchanged".format(kind=kind, **counts)
        for kind in KINDS
        if any((counts := asdict(getattr(result, kind))).values())
    ] or [f"{' + '.join(options.files)} contains no rows to import"]
    if options.dry_run:
        lines = [*_describe_changes(result), *lines, "dry run: nothing was stored"]
    return Exit.OK, fields, "\n".join([*result.mappings, *lines])


def _describe_changes(result: topology.Imported) -> list[str]:
    lines: list[str] = []
    for change in result.changes:
        values = ", ".join(
            f"{name} {_format_value(change.old[name]) + ' -> ' if change.old else ''}{_format_value(value)}"
            for name, value in change.new.items()
        )
        action = f"{'change' if change.old else 'add'} {SINGULAR[change.kind]} {quoted(change.name)}"
        lines.append(f"{action}: {values}" if values else action)
    total = sum(counts.added + counts.changed for counts in (result.meshes, result.nodes, result.routes))
    if total > len(lines):
        lines.append(f"and {counted(total - len(lines), 'more change')}")
    return lines


def _format_value(value: object) -> str:
    if value is None:
        return "NULL"
    return quoted(value) if isinstance(value, str) else str(value)


@_explain_memory_errors("export one mesh at a time with --mesh")
def export_file(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    if options.mesh is not None:
        storage.run(lambda uow: mesh_named(uow, options.mesh), read_only=True)
    to_stdout = options.file in (None, "-")
    if to_stdout:
        result = topology.export_text(storage, mesh=options.mesh, format=options.format or "csv", routes=options.routes)
    else:
        result = topology.export_file(
            storage, options.file, mesh=options.mesh, format=options.format, routes=options.routes
        )
    warn(options, *result.warnings)
    fields = {"path": options.file, "nodes": result.nodes, "routes": result.routes, "warnings": result.warnings}
    if not to_stdout:
        text = f"wrote {counted(result.nodes, 'node')} and {counted(result.routes, 'route')} to {options.file}"
        if not result.routes and not options.routes and options.mesh is None and storage.routes.exists():
            text += "; to write the routes to a CSV file instead, add --routes"
        return Exit.OK, fields, text
    if options.json or sys.stdout.isatty():
        return Exit.OK, fields | {"content": result.text}, result.text.replace("\r\n", "\n").removesuffix("\n")
    try:  # A pipe or a file gets the exact data, without escaped control characters.
        sys.stdout.buffer.write(result.text.encode())
        sys.stdout.buffer.flush()
    except OSError as error:
        discard_output(sys.stdout)
        if not platforms.is_broken_pipe(error):
            raise MeshStorageError(f"cannot write the export to stdout: {error.strerror}") from None
    return Exit.OK, fields, None
