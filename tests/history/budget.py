"""Decide whether a case has read too much."""

from typing import NamedTuple

SIZES = (1000, 4000)
_PER_ROW = 8
"""A call may find, lock and change a row in separate steps, and each step also sees the row's earlier versions."""
_CONSTANT = 50
_LINEAR_GROWTH = SIZES[1] / SIZES[0]


class Reads(NamedTuple):
    """The rows and blocks read from one table or index."""

    table: str = ""
    rows: int = 0
    blocks: int = 0
    """Counted only for indexes. A condition on a later column reads all blocks, but returns only the matches."""


def find_excess(case, measured, row_counts):
    """Describe the excess in one line, or return None. `measured` and `row_counts` have one item per size."""
    budget = _PER_ROW * case.work + case.lookahead + _CONSTANT
    offenders = set()
    for reads, counts in zip(measured, row_counts, strict=True):
        keyed = {name: read.rows for name, read in reads.items() if read.table not in case.linear}
        whole = {name: read.rows for name, read in reads.items() if read.table in case.linear}
        linear_budget = budget + _PER_ROW * sum(counts[table] for table in case.linear)
        for rows, limit in ((keyed, budget), (whole, linear_budget)):
            if sum(rows.values()) > limit:
                offenders.update(name for name in rows if rows[name] > limit / len(rows))
    small, large = measured
    for table in {read.table for read in large.values()}:
        offenders.update(_find_growth(case, table, small, large, row_counts[1].get(table, 1)))
    if not offenders:
        return None
    details = "; ".join(
        _describe(name, small.get(name, Reads()), large.get(name, Reads())) for name in sorted(offenders)
    )
    return f"{case.name}: budget {budget}{' + linear' if case.linear else ''}: {details}"


def _find_growth(case, table, small, large, row_count):
    """Yield the relations of a table whose reads grow with its size."""
    before = [read for read in small.values() if read.table == table]
    after = {name: read for name, read in large.items() if read.table == table}
    rows = sum(read.rows for read in before)
    blocks = sum(read.blocks for read in before)
    if table in case.linear:
        if sum(read.rows for read in after.values()) > 1.5 * _LINEAR_GROWTH * rows + 2 * row_count:
            yield max(after, key=lambda name: after[name].rows)
        # A scan may turn into one lookup per row, which is still linear.
        limit = 1.5 * _LINEAR_GROWTH * blocks + _PER_ROW * row_count
        yield from (name for name, read in after.items() if read.blocks > limit)
        return
    # The sums allow for a switch between two suitable indexes.
    if sum(read.rows for read in after.values()) > 1.25 * rows + 2 * case.work + 10:
        yield max(after, key=lambda name: after[name].rows)
    for name, read in after.items():
        earlier = small.get(name, Reads())
        has_switched = not earlier.blocks or (read.rows and read.rows >= 2 * earlier.rows)
        # A larger index may have one more level, and an insert may split a page.
        if name not in case.passed_over and read.blocks > 2 * (blocks if has_switched else earlier.blocks) + 8:
            yield name


def _describe(name, small, large):
    blocks = f" blocks {small.blocks}->{large.blocks}" if small.blocks or large.blocks else ""
    return f"{name} rows {small.rows}->{large.rows}{blocks}"
