"""The command line of operators: its parser and its exit codes.

Nothing heavy is imported until a command runs, so that `--help` and `--version` answer at once; `commands` runs them.
"""

from __future__ import annotations

import argparse
import atexit
import gc
import json
import os
import signal
import sys
from collections.abc import Sequence
from enum import IntEnum
from typing import NoReturn

from mesh_storage import __version__

_JOBS = 4
_CHANGES_S = 3600
_CENTURY_S = 3_153_600_000
_SHELLS = ("bash", "zsh", "tcsh", "fish", "powershell")


class Exit(IntEnum):
    """The exit codes; 2 is argparse's for a usage error, 130 and 143 are a shell's for Ctrl-C and SIGTERM."""

    OK = 0
    FAILED = 1
    """Any other error; see the message."""
    USAGE = 2
    UNHEALTHY = 3
    """The database responds but does not accept writes."""
    SCHEMA_MISMATCH = 4
    """The schema of the database or backup is older or newer than required, or missing."""
    CONFIGURATION = 5
    """A setting is invalid, or a program is missing."""
    UNAVAILABLE = 6
    """The database cannot be reached or does not respond in time, or a disk is full."""
    INTERRUPTED = 130
    TERMINATED = 143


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


def show(text: str, *, error: bool = False) -> None:
    """Print a text, whatever is in it, in the encoding of the terminal."""
    from mesh_storage.util.redaction import printable

    stream = sys.stderr if error else sys.stdout
    encoding = stream.encoding or "utf-8"
    try:
        print(printable(text).encode(encoding, "backslashreplace").decode(encoding), file=stream, flush=True)
    except BrokenPipeError:  # nobody reads on, as behind `| head`: what was done stays done
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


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


class _Parser(argparse.ArgumentParser):
    """A parser that repeats what was typed as printable text."""

    def error(self, message: str) -> NoReturn:
        from mesh_storage.util.redaction import printable

        super().error(printable(message))


def parser(*, directories: object = None) -> argparse.ArgumentParser:
    """Return the parser; `directories` is what shtab completes the path of a directory with."""
    common = _Parser(add_help=False)
    with_url = _Parser(add_help=False)
    top = _Parser(
        prog="mesh-storage",
        description="Operate a mesh_storage database. Settings come from the environment (MESH_STORAGE_URL, ...) "
        "and from .env.",
        epilog="Exit codes: 0 success; 1 error; 2 usage error; 3 unhealthy; 4 schema older, newer or missing; "
        "5 configuration error; 6 database unavailable; 130 interrupted; 143 terminated.",
    )
    top.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    # Both are accepted before and after the command, where a default would override what was given before.
    where = "database URL; put a password in MESH_STORAGE_URL, not on the command line"
    top.add_argument("--url", type=_secret, help=where)
    with_url.add_argument("--url", type=_secret, default=argparse.SUPPRESS, help=where)
    for place, default in ((top, False), (common, argparse.SUPPRESS)):
        place.add_argument("--json", action="store_true", default=default, help="print one JSON object")
    commands = top.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def add(name: str, text: str, *, on_server: bool = True) -> argparse.ArgumentParser:
        parents = [with_url, common] if on_server else [common]
        command = commands.add_parser(name, parents=parents, help=text, description=text[0].upper() + text[1:])
        command.set_defaults(on_server=on_server)
        return command

    def add_table(command: argparse.ArgumentParser, text: str) -> None:
        command.add_argument("--table", metavar="NAME", action="append", default=[], help=f"{text}; again for more")

    add("health", "check that the database responds, accepts writes and has a schema that fits")
    add("schema", "show the current, head and pending schema revisions")
    add("upgrade", "upgrade the schema to the head revision")
    downgrade = add("downgrade", "bring the schema back to an earlier revision, unless anything would be lost")
    downgrade.add_argument("revision", metavar="REVISION", help="such as the head of the release before")
    downgrade.add_argument("--discard", action="store_true", help="lose what the earlier schema cannot hold")
    roles = add("roles", "print what to grant to the roles of a service and of a reader, or grant it")
    roles.add_argument("--service", metavar="NAME", help="a role that uses the repositories")
    roles.add_argument("--reader", metavar="NAME", help="a role that reads, and takes backups")
    roles.add_argument("--maintainer", metavar="NAME", help="the role that runs maintain, if not the service's")
    add_table(roles, "a table of the service's own")
    roles.add_argument("--apply", action="store_true", help="grant it, all or nothing, as the owner of the tables")
    add("repair", "put numbers, triggers and watchers right after rows were copied in by other means than restore")
    distribute = add("distribute", "distribute what grows over the workers of Citus, beside other sessions")
    distribute.add_argument("--dry-run", action="store_true", help="only show what it changes, lacks and does")
    maintain = add("maintain", "remove what has expired and what is no longer kept, in steps that hold nobody up")
    maintain.add_argument(
        "--every", type=_interval, metavar="SECONDS", help="stay, and repeat it after so many seconds"
    )
    maintain.add_argument(
        "--changes-older-than",
        type=_seconds,
        default=_CHANGES_S,
        metavar="SECONDS",
        help="age of the changes that are no longer kept for watchers (%(default)s)",
    )
    maintain.add_argument(
        "--messages-older-than",
        type=_seconds,
        metavar="SECONDS",
        help="age of the messages to remove; none if not given",
    )
    verify_log = add("verify-log", "check that the Raft logs have no gap, no falling term and all committed entries")
    verify_log.add_argument("--group", metavar="NAME", help="the log of this group alone; '' is the unnamed one")
    backup = add("backup", "take a backup without blocking reads or writes")
    backup.add_argument(
        "--verify", action="store_true", help="test-restore it into a temporary server before it is renamed into place"
    )
    add_table(backup, "a table of the service's own that goes into it too")
    psql = add("psql", "start psql on the database")
    psql.add_argument("arguments", nargs="*", help="arguments of psql; put options after --")
    restore = add("restore", "restore a backup in one transaction")
    restore.add_argument("--overwrite", action="store_true", help="replace the rows in the tables")
    verify = add("verify", "verify a backup by restoring it into a temporary server", on_server=False)
    for command in (backup, restore, verify):
        path = command.add_argument(
            "path", help=f"the directory {'to create' if command is backup else 'of the backup'}"
        )
        if directories is not None:
            vars(path)["complete"] = directories
        command.add_argument(
            "--jobs", type=_jobs, default=_JOBS, metavar="N", help="number of parallel processes (%(default)s)"
        )
    add("completion", "print a completion script for a shell", on_server=False).add_argument("shell", choices=_SHELLS)
    return top


def _secret(text: str) -> str:
    from mesh_storage.util.redaction import Secret

    return Secret(text)


def _jobs(text: str) -> int:
    from mesh_storage import backup
    from mesh_storage.errors import InvalidInputError

    try:
        jobs = int(text)
        backup.check_jobs(jobs)
    except InvalidInputError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    except ValueError:
        raise argparse.ArgumentTypeError("must be a whole number") from None
    return jobs


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1
    if not 0 <= seconds <= _CENTURY_S:
        raise argparse.ArgumentTypeError(f"must be a number of seconds, from 0 to {_CENTURY_S}")
    return seconds


def _interval(text: str) -> float:
    seconds = _seconds(text)
    if not seconds:
        raise argparse.ArgumentTypeError("must be more than 0, or the database would have no rest")
    return seconds


def _terminate(number: int, _frame: object) -> NoReturn:
    """Exit by an exception, so that everything is cleaned up."""
    raise SystemExit(128 + number)
