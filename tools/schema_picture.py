"""Draw tables as an SVG entity-relationship diagram, with foreign keys in crow's foot notation."""

from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

from sqlalchemy import Column, Table, UniqueConstraint, make_url

IN_A_ROW = 3
WIDTH = 270
GAP = 60
MARGIN = 20
LINE = 18
HEADING = 26
PADDING = 6
STYLE = """
text { font: 12px sans-serif; fill: #1f2328 }
.name { font-weight: bold }
.mark, .type { fill: #57606a }
.mark { font-size: 10px }
.type { text-anchor: end }
.paper { fill: #ffffff }
.table { fill: #ffffff; stroke: #7d8590 }
.heading { fill: #eaeef2; stroke: #7d8590 }
.reference { fill: none; stroke: #0b62c4; stroke-width: 1.5px }
.many { fill: #ffffff; stroke: #0b62c4; stroke-width: 1.5px }
"""
_DIALECT = make_url("postgresql+psycopg://").get_dialect()()
LEGEND = "PK primary key · FK foreign key · U unique · ? may be null"


@dataclass(frozen=True)
class Box:
    """A table and the position of its upper left corner."""

    table: Table[Any]
    x: int
    y: int

    @property
    def height(self) -> int:
        """The height of the box."""
        return height(self.table)

    def line(self, column: Column[Any]) -> int:
        """Return the y coordinate of the center of a column's row."""
        return self.y + HEADING + PADDING + LINE * list(self.table.columns).index(column) + LINE // 2


def height(table: Table[Any]) -> int:
    """Return the height of a table's box."""
    return HEADING + LINE * len(table.columns) + 2 * PADDING


def draw(tables: Sequence[Table[Any]]) -> str:
    """Draw tables in rows of `IN_A_ROW`. A foreign key gets a line if it refers to the table on its left."""
    boxes: dict[str, Box] = {}
    y = MARGIN
    for first in range(0, len(tables), IN_A_ROW):
        row = tables[first : first + IN_A_ROW]
        for number, table in enumerate(row):
            boxes[table.name] = Box(table, MARGIN + number * (WIDTH + GAP), y)
        y += max(map(height, row)) + GAP // 2
    width = 2 * MARGIN + IN_A_ROW * WIDTH + (IN_A_ROW - 1) * GAP
    parts = [_box(box) for box in boxes.values()]
    parts += [
        _reference(boxes[key.column.table.name], key.column, box, column)
        for box in boxes.values()
        for column in box.table.columns
        for key in column.foreign_keys
    ]
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {y + LINE}" role="img">',
            f"<title>{len(tables)} tables: {', '.join(boxes)}</title>",
            f"<style>{STYLE}</style>",
            '<rect class="paper" width="100%" height="100%"/>',
            *parts,
            f'<text class="mark" x="{MARGIN}" y="{y}">{LEGEND}</text>',
            "</svg>\n",
        ]
    )


def type_of(column: Column[Any]) -> str:
    """Return the PostgreSQL name of a column's type."""
    return column.type.compile(dialect=_DIALECT).lower()


def is_unique(column: Column[Any]) -> bool:
    """Return whether the column has a single-column unique constraint or index other than the primary key."""
    constraints = [each.columns for each in column.table.constraints if isinstance(each, UniqueConstraint)]
    indexes = [each.columns for each in column.table.indexes if each.unique]
    return any(list(columns) == [column] for columns in (*constraints, *indexes))


def _box(box: Box) -> str:
    x, y = box.x, box.y
    parts = [
        f'<rect class="table" x="{x}" y="{y}" width="{WIDTH}" height="{box.height}"/>',
        f'<rect class="heading" x="{x}" y="{y}" width="{WIDTH}" height="{HEADING}"/>',
        f'<text class="name" x="{x + 8}" y="{y + 17}">{escape(box.table.name)}</text>',
    ]
    for column in box.table.columns:
        base = box.line(column) + 4
        kind = type_of(column).replace("timestamp with time zone", "timestamptz")
        parts += [
            f'<text class="mark" x="{x + 8}" y="{base}">{_mark(column)}</text>',
            f'<text x="{x + 40}" y="{base}">{escape(column.name)}</text>',
            f'<text class="type" x="{x + WIDTH - 8}" y="{base}">{escape(kind)}{" ?" if column.nullable else ""}</text>',
        ]
    return "\n".join(parts)


def _mark(column: Column[Any]) -> str:
    marks = {"PK": column.primary_key, "FK": column.foreign_keys, "U": is_unique(column)}
    return " ".join(mark for mark, holds in marks.items() if holds)


def _reference(parent: Box, key: Column[Any], child: Box, column: Column[Any]) -> str:
    """Draw a many-to-one foreign key from a column to the key of a table on its left."""
    if child.y != parent.y or child.x != parent.x + WIDTH + GAP:
        return ""
    start = parent.x + WIDTH
    end = child.x
    top = parent.line(key)
    bottom = child.line(column)
    middle = (start + end) // 2
    foot = "".join(f"M{end - 10} {bottom} L{end} {bottom + spread}" for spread in (-5, 0, 5))
    bars = "".join(f"M{start + distance} {top - 5} v10" for distance in (6, 10))
    return (
        f'<path class="reference" d="M{start} {top} H{middle} V{bottom} H{end} {foot} {bars}"/>\n'
        f'<circle class="many" cx="{end - 13}" cy="{bottom}" r="3"/>'
    )
