"""The `mesh-storage` command: its entry point, argument parser, commands and output.

Slow imports are deferred until a command runs, so that `--help` and `--version` return quickly. The commands are
implemented in `backup_commands.py`, `schema_commands.py`, `server_commands.py` and `data/`.
"""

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
    # Install the SIGTERM handler before any slow step. In a container, PID 1 ignores signals that it has no handler
    # for.
    signal.signal(signal.SIGTERM, _terminate)
    # Skip Python's garbage collection at exit, which takes longer than most commands.
    atexit.register(gc.freeze)
    argument_parser = parser()
    options, unknown = argument_parser.parse_known_args(arguments)
    if unknown:  # Report only the option names, because an option's value may be a URL that contains a password.
        named = [argument.partition("=")[0] for argument in unknown if argument.startswith("-")] or unknown
        argument_parser.error(f"unrecognized arguments: {' '.join(named)}")
    if options.url is not None and not options.on_server:
        argument_parser.error(f"{options.command} does not use a database; omit --url")
    try:
        return _run_command(options)
    except KeyboardInterrupt:
        return _fail(options, Exit.INTERRUPTED, "KeyboardInterrupt", "interrupted")


def _run_command(options: argparse.Namespace) -> int:
    gc.disable()  # The imports create no garbage, but would trigger several full collections.
    try:
        from mesh_storage.cli import commands
        from mesh_storage.cli.server_commands import exit_of
        from mesh_storage.errors import MeshStorageError
    finally:
        gc.enable()

    try:
        status, fields, text = commands.run(options)
    except MeshStorageError as error:
        return _fail(options, exit_of(error), type(error).__name__, str(error))
    if (output := json.dumps(fields) if options.json else text) is not None:
        show(output)
    return status


def _fail(options: argparse.Namespace, status: Exit, error: str, message: str) -> Exit:
    if options.json:
        show(json.dumps({"error": error, "message": message}))
    else:
        show(f"mesh-storage: {message}", error=True)
    return status


def _terminate(number: int, _frame: object) -> NoReturn:
    """Handle SIGTERM by raising `SystemExit`, so that cleanup code runs."""
    raise SystemExit(128 + number)
