"""The `mesh-storage` command: its entry point, argument parser, commands and output.

Nothing heavy is imported until a command runs, so that `--help` and `--version` answer at once; `commands` runs them.
"""

from __future__ import annotations

import argparse
import atexit
import gc
import json
import signal
from collections.abc import Sequence
from typing import NoReturn

from mesh_storage.cli.arguments import parser
from mesh_storage.cli.output import Exit, show


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code."""
    # Before anything slow: the kernel lets process 1 of a container ignore a signal that it does not handle.
    signal.signal(signal.SIGTERM, _terminate)
    # Python would look for garbage in all that is left at the end, which takes longer than most commands.
    atexit.register(gc.freeze)
    line = parser()
    options, unknown = line.parse_known_args(arguments)
    if unknown:  # of what follows an option, nothing is repeated: it may be a URL with a password
        named = [each.partition("=")[0] for each in unknown if each.startswith("-")] or unknown
        line.error(f"unrecognized arguments: {' '.join(named)}")
    if options.url is not None and not options.on_server:
        line.error(f"{options.command} does not use a database; omit --url")
    try:
        return _answer(options)
    except KeyboardInterrupt:
        return _fail(options, Exit.INTERRUPTED, "KeyboardInterrupt", "interrupted")


def _answer(options: argparse.Namespace) -> int:
    from mesh_storage.cli import commands
    from mesh_storage.errors import MeshStorageError

    try:
        status, facts, text = commands.run(options)
    except MeshStorageError as error:
        return _fail(options, commands.exit_of(error), type(error).__name__, str(error))
    show(json.dumps(facts) if options.json else text)
    return status


def _fail(options: argparse.Namespace, status: Exit, error: str, message: str) -> Exit:
    if options.json:
        show(json.dumps({"error": error, "message": message}))
    else:
        show(f"mesh-storage: {message}", error=True)
    return status


def _terminate(number: int, _frame: object) -> NoReturn:
    """Exit by an exception, so that everything is cleaned up."""
    raise SystemExit(128 + number)
