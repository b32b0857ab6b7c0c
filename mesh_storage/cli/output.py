"""The exit codes of the command line, and safe printing to a terminal."""

from __future__ import annotations

import os
import sys
from enum import IntEnum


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


def show(text: str, *, error: bool = False) -> None:
    """Print a text, whatever is in it, in the encoding of the terminal."""
    from mesh_storage.util.redaction import printable

    stream = sys.stderr if error else sys.stdout
    encoding = stream.encoding or "utf-8"
    try:
        print(printable(text).encode(encoding, "backslashreplace").decode(encoding), file=stream, flush=True)
    except BrokenPipeError:  # nobody reads on, as behind `| head`: what was done stays done
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
