"""How text shows: what is secret does not, and what others wrote controls no terminal."""

from __future__ import annotations

import logging
from typing import TypeVar

T = TypeVar("T")


class Secret(str):
    """A text with a `repr` that does not repeat it: error trackers record those of all local variables."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'**********'"


def as_secret(value: T) -> T | Secret:
    """Return a str as a secret, and anything else as it is, for whoever checks its type."""
    return Secret(value) if isinstance(value, str) else value


def printable(text: str) -> str:
    """Return a text with escapes, as in a `repr`, for all characters that do not print but ends of lines and tabs."""
    if text.isprintable():
        return text
    return "".join(
        each if each.isprintable() or each in "\n\t" else each.encode("unicode_escape").decode() for each in text
    )


class _Printable(logging.Filter):
    """Makes the messages of our log records printable."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Replace the message only where it has to be, since others group records by it."""
        message = record.getMessage()
        if printable(message) != message:
            record.msg, record.args = printable(message), ()
        return True


logging.getLogger("mesh_storage").addFilter(_Printable())
