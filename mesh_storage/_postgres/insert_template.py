"""An INSERT that is written once, and takes its rows either from a query or from a VALUES list."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import chain

from mesh_storage._postgres.statement import IDENTITIES, Parameters, Row, Statement

_MAX_ROWS = 500
_MAX_SIZE = 4 * 2**20
"""The total length of a statement's values, unless it has only one row. Citus copies them into SQL text."""
_MAX_PREPARED_ROWS = 8
"""Longer statements are not kept prepared, because each length would occupy server memory on each connection."""
_PARAMETER = re.compile(r"(?<![:\\]):(\w+)")


class InsertTemplate:
    """An INSERT for any number of rows.

    Citus sends a VALUES list only to the shards of its rows. For an INSERT ... SELECT, it copies the rows to the
    workers first, and uses a two-phase commit even for one row.
    """

    def __init__(self, head: str, row: str, tail: str) -> None:
        """Describe the statement. `row` has one parameter for each value of a row, and the first is the model's key."""
        self._head = head
        self._row = row
        self._tail = tail

    def render_one(self) -> str:
        """Return the SQL that inserts one row."""
        return f"{self._head} VALUES ({self._row}) {self._tail}"

    def render_select(self, source: str, /, *columns: str, **expressions: str) -> str:
        """Return the SQL that inserts the rows of the FROM clause `source`.

        A parameter is replaced with the column of the same name if it is in `columns`, or with its SQL expression.
        """
        values = {name: name for name in columns} | expressions
        row = _PARAMETER.sub(lambda parameter: values.get(parameter[1], parameter[0]), self._row)
        return f"{self._head} SELECT {row} FROM {source} {self._tail}"

    def bind(self, rows: Iterable[Row]) -> Iterator[tuple[Statement, Parameters]]:
        """Yield the statements that insert the rows in the given order, with their parameters."""
        for chunk in _split(rows):
            statement, names = _build(self._head, self._row, self._tail, len(chunk))
            parameters = dict(zip(names, chain.from_iterable(chunk), strict=True))
            parameters[IDENTITIES] = [row[:1] for row in chunk]
            yield statement, parameters


@lru_cache(maxsize=128)
def _build(head: str, row: str, tail: str, count: int) -> tuple[Statement, list[str]]:
    template = _PARAMETER.sub(r":\1_{0}", f"({row})")
    values = ", ".join(map(template.format, range(count)))
    statement = Statement(f"{head} VALUES {values} {tail}")
    statement.is_reused = count <= _MAX_PREPARED_ROWS
    return statement, [*dict.fromkeys(_PARAMETER.findall(values))]


def _split(rows: Iterable[Row]) -> Iterator[list[Row]]:
    chunk: list[Row] = []
    total = 0
    for row in rows:
        size = sum(len(value) for value in row if isinstance(value, (str, bytes)))
        if chunk and (len(chunk) == _MAX_ROWS or total + size > _MAX_SIZE):
            yield chunk
            chunk = []
            total = 0
        chunk.append(row)
        total += size
    if chunk:
        yield chunk
