"""Hide secrets in `repr` output, and escape control characters in untrusted text."""

import logging


class Secret(str):
    """A string whose `repr` is masked, because error trackers record the `repr` of every local variable."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "'**********'"


def as_secret[T](value: T) -> T | Secret:
    """Wrap a string in `Secret`. Other values are returned unchanged, so that the caller can report their type."""
    return Secret(value) if isinstance(value, str) else value


def printable(text: str) -> str:
    """Escape all non-printable characters except newlines and tabs, as `repr` would."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() or character in "\n\t" else character.encode("unicode_escape").decode()
        for character in text
    )


class _Printable(logging.Filter):
    """Escapes non-printable characters in the library's log messages."""

    def filter(self, record: logging.LogRecord) -> bool:
        """Replace the message only if it needs escaping, because log tools group records by message template."""
        message = record.getMessage()
        if printable(message) != message:
            record.msg = printable(message)
            record.args = ()
        return True


logging.getLogger("mesh_storage").addFilter(_Printable())
