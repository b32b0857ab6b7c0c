"""The exit codes of the command line, safe printing to a terminal, and its progress bar."""

import os
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any, TextIO

lazy from rich.console import Console
lazy from rich.progress import BarColumn, MofNCompleteColumn, Progress, TaskProgressColumn, TextColumn

lazy from mesh_storage._redaction import printable
lazy from mesh_storage._util.platforms import is_broken_pipe


class Exit(IntEnum):
    """Exit codes. 2 follows argparse (usage error); 130 and 143 follow the shell convention for Ctrl-C and SIGTERM."""

    OK = 0
    FAILED = 1
    """An error that has no specific exit code; the error message gives the cause."""
    USAGE = 2
    UNHEALTHY = 3
    """The database responds but does not accept writes."""
    SCHEMA_MISMATCH = 4
    """The schema of the database or backup is older or newer than required, or missing."""
    CONFIGURATION = 5
    """A setting is invalid, or a required client tool is missing."""
    UNAVAILABLE = 6
    """The database cannot be reached or does not respond in time, or a disk is full."""
    INTERRUPTED = 130
    TERMINATED = 143


type Answer = tuple[Exit, dict[str, Any], str | None]
"""A command's result: the exit code, the fields for JSON output, and the text for plain output, if any."""


def show(text: str, *, error: bool = False) -> None:
    """Print a string, escaping characters that are unprintable or that the terminal's encoding cannot represent."""
    stream = sys.stderr if error else sys.stdout
    encoding = stream.encoding or "utf-8"
    try:
        print(printable(text).encode(encoding, "backslashreplace").decode(encoding), file=stream, flush=True)
    except OSError as problem:
        discard_output(stream)
        if not is_broken_pipe(problem):  # A reader that closes the pipe, as `| head` does, must not fail the command.
            show(f"mesh-storage: cannot write the output: {problem.strerror}", error=True)
            raise SystemExit(Exit.FAILED) from None


def discard_output(stream: TextIO) -> None:
    """Redirect a stream that has failed, so that Python does not report the failure again when it exits."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


@contextmanager
def progress_bar(first_step: str) -> Generator[Callable[[str, int, int], None]]:
    """Yield a function that takes a step's name, progress and total. The bar appears only if stderr is a terminal."""
    if not sys.stderr.isatty():
        yield lambda _step, _done, _total: None
        return
    columns = TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), MofNCompleteColumn()
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=False) as bar:
        task = bar.add_task(first_step, total=None)
        current = first_step

        def report(step: str, done: int, total: int) -> None:
            nonlocal current
            bar.update(task, description=step, completed=done, total=total, refresh=step != current)
            current = step

        yield report
