"""The variables that a `.env` file gives: each line of ours is read as a shell would, or refused with its number."""

from __future__ import annotations

import codecs
import io
import os
import re
from collections.abc import Mapping
from pathlib import Path

from dotenv import dotenv_values
from dotenv.parser import parse_stream

from mesh_storage.errors import ConfigurationError

_ENCODINGS = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
"""Encodings by the mark at the start of a file, as editors and shells of Windows write it."""
_LINE_END = re.compile(r"\r\n|\r|\n")
_NAME = re.compile(r"[\w.-]+", re.ASCII)
_REFERENCE = re.compile(r"\$\{([^}:]*)(:-[^}]*)?\}")
_OF_SHELLS = re.compile(r"\\\$|\$\([^)]*\)|\$\{[^}:]*:[^}-]|\$([A-Za-z_]\w*)")
"""Matches what only a shell reads as it is meant: an escaped dollar sign, the output of a command, other forms of
`${...}`, and a variable without braces, which is one only if it exists."""
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


def read(path: str | os.PathLike[str], prefix: str) -> dict[str, str]:
    """Return the variables whose names begin with a prefix, in either case; none if there is no such file.

    Raises:
        ConfigurationError: The file, or a line that mentions the prefix, cannot be read; no value is repeated.
    """
    file = Path(path).expanduser()
    try:
        variables = _lines(_text(file.read_bytes()), prefix)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return {}
    except UnicodeError:
        problem = "it is not valid UTF-8; save it as UTF-8"
    except OSError as error:
        problem = f"cannot read the file: {error.strerror}; fix its permissions, or change directory"
    except _UnreadableError as error:
        problem = str(error)
    else:
        return variables
    # Raise outside the handler, whose frames hold the text of the file.
    raise ConfigurationError(f"invalid setting '{file.name}': {problem}")


class _UnreadableError(ValueError):
    """A line cannot be read."""


def _text(content: bytes) -> str:
    marked = (name for mark, name in _ENCODINGS.items() if content.startswith(mark))
    text = content.decode(next(marked, "utf-8"))
    if "\0" in text:  # UTF-16 without its mark
        raise UnicodeError
    return text


def _lines(text: str, prefix: str) -> dict[str, str]:
    variables: dict[str, str] = {}
    for number, line in enumerate(_LINE_END.split(text), 1):
        if prefix not in line.upper() or line.lstrip().startswith("#"):
            continue
        # One line at a time: a quote that nobody closed takes no other line with it.
        parsed = next(parse_stream(io.StringIO(line)))
        name, value = parsed.key, parsed.value
        if name is None or not _NAME.fullmatch(name):
            raise _UnreadableError(f"line {number} is not NAME=VALUE; a comment begins with #")
        if not name.upper().startswith(prefix):
            continue  # another's, that mentions one of ours
        if value is None:
            # As in a shell and in Docker Compose, a name alone means the value that it has already.
            if name.upper() not in variables and name not in os.environ:
                raise _UnreadableError(f"line {number} is not NAME=VALUE: it gives no value")
            continue
        quote = line.partition("=")[2].lstrip()[:1]
        if quote not in ("'", '"') and re.search(rf"\s{prefix}", value, re.IGNORECASE):
            raise _UnreadableError(f"line {number} mentions two settings; give each a line of its own")
        if "$" in value and quote != "'":
            value = _expanded(name, value, text, number)
        if _CONTROL.search(value):
            raise _UnreadableError(
                f"line {number} has a control character, or a backslash that stands for one; put the value in single "
                "quotes"
            )
        variables[name.upper()] = value
    return variables


def _expanded(name: str, value: str, text: str, number: int) -> str:
    """Return a value with its `${NAME}` replaced, which a shell would do as well."""
    others = dotenv_values(stream=io.StringIO(text))
    known: Mapping[str, str | None] = {**os.environ, **others}
    if any(not match[1] or known.get(match[1]) for match in _OF_SHELLS.finditer(value)):
        raise _UnreadableError(
            f"line {number} has a dollar sign with a meaning that only a shell knows; write ${{NAME}} for a variable, "
            "or put the value in single quotes if it is meant as it is"
        )
    if not _REFERENCE.search(value):
        return value
    expanded = others.get(name)
    if expanded is None or any(not default and not known.get(other) for other, default in _REFERENCE.findall(value)):
        raise _UnreadableError(
            f"line {number} has a ${{...}} that names no variable; if it is meant as it is, put the value in single "
            "quotes"
        )
    return expanded
