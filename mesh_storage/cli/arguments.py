"""The argument parser of the command line, with all commands, flags and help texts."""

from __future__ import annotations

import argparse
from typing import NoReturn

from mesh_storage.version import __version__

_JOBS = 4
_CHANGES_S = 3600
_CENTURY_S = 3_153_600_000
_SHELLS = ("bash", "zsh", "tcsh", "fish", "powershell")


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
