"""Align text in columns. With rich's `Table`, listing 5,000 rows took three times as long as printing their JSON."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Sequence

_GAP = "  "
_INDENT = "    "
_MIN_WIDTH = 20


def find_width() -> int:
    """Return the width of the terminal. A pipe has no limit, so that `grep` finds whole rows."""
    if os.environ.get("COLUMNS") or sys.stdout.isatty():
        return max(_MIN_WIDTH, shutil.get_terminal_size().columns)
    return sys.maxsize


def lay_out(headers: Sequence[str] | None, rows: list[list[str]], width: int) -> str:
    """Return a table. The widest columns move below their rows until it fits, so that ids can be copied whole."""
    all_rows = rows if headers is None else [[*headers], *rows]
    sizes = [max(map(_measure, column)) for column in zip(*all_rows, strict=True)]
    kept = [*range(len(sizes))]
    while headers and len(kept) > 1 and sum(sizes[column] + len(_GAP) for column in kept) - len(_GAP) > width:
        kept.remove(max(reversed(kept[1:]), key=sizes.__getitem__))
    moved = {column: header.lower() for column, header in enumerate(headers or ()) if column not in kept}
    lines: list[str] = []
    for number, row in enumerate(all_rows):
        line = _GAP.join([row[column] + " " * (sizes[column] - _measure(row[column])) for column in kept])
        lines += _wrap(line.rstrip(), width)
        if number and (
            rest := [f"{name}: {row[column]}" for column, name in moved.items() if row[column] not in ("", "-")]
        ):
            lines += _wrap(_INDENT + _GAP.join(rest), width)
    return "\n".join(lines)


def _measure(text: str) -> int:
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _wrap(line: str, width: int) -> Iterator[str]:
    """Break a line at spaces where possible. `textwrap` does not know that some characters are two cells wide."""
    while _measure(line) > width:
        end = width
        while _measure(line[:end]) > width:
            end -= 1
        if (space := line.rfind(" ", len(_INDENT) + 1, end + 1)) > 0:
            end = space
        yield line[:end].rstrip()
        line = _INDENT + line[end:].lstrip()
    yield line
