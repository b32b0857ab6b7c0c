"""The limits of `make bench` stay close to the figures that benchmarks/README.md records."""

import re

import pytest

from benchmarks.cost.targets import CPU_LIMITS, TARGETS
from benchmarks.jobs.limits import LIMITS
from tools.archives import ROOT

MARGIN = 1 / 3
TABLES = {
    "counts": ({name: target.relative_to_pool for name, target in TARGETS.items()}, ["Sync / pool"]),
    "CPU limits": ({", ".join(call): limit.ratio for call, limit in CPU_LIMITS.items()}, ["Sync", "Async"]),
    "jobs": ({name: limit.cpu_ratio for name, limit in LIMITS.items()}, ["CPU ratio"]),
}


def read_table(name):
    """Return the rows of a generated table by their first cells."""
    page = (ROOT / "benchmarks/README.md").read_text()
    lines = re.search(rf"<!-- generated table: {name} -->\n\n((?:\|.*\n)+)", page)[1].splitlines()
    head, _rule, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in lines)
    return {row[0]: dict(zip(head, row, strict=True)) for row in rows}


@pytest.mark.parametrize("table", TABLES)
def test_limits_are_published_and_within_one_margin_of_their_figures(table):
    limits, columns = TABLES[table]
    rows = read_table(table)
    for name, limit in limits.items():
        if limit is not None:
            assert float(rows[name]["Limit"].split()[0]) == limit, name
            assert limit <= max(float(rows[name][column]) for column in columns) * (1 + MARGIN), name
