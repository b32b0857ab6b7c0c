"""With fresh statistics, a forced plan must not read much more than the plan that PostgreSQL would choose."""

import re
from contextlib import ExitStack

import pytest

from mesh_storage._postgres.query_plans import IndexPlans
from tests.history import skewed
from tests.history.budget import SIZES
from tests.history.cases import CASES
from tests.history.database import UNTIL_GENERIC, open_database
from tests.history.test_reads import no_timers  # noqa: F401 - a fixture
from tests.support import batches

# Shared fixtures
always_batched = batches.always_batched

pytestmark = [pytest.mark.one_server, pytest.mark.timeout(600), pytest.mark.usefixtures("always_batched", "no_timers")]

LISTINGS = [
    case
    for case in CASES
    if re.match(r"\w+\.(first|list|page|stream|count|all|deliveries|dead|with_state|stale|backlog)\b", case.name)
    and not case.name.startswith("consensus_log")
]
SAMPLE = [case for case in LISTINGS if case.name.endswith(".page")]
SLACK = 60
"""PostgreSQL scans a tiny table or index once, where a forced plan makes one lookup for each row."""


def count_rows(databases, service, variant, cases):
    with ExitStack() as stack:
        options = {"history": "accurate", "variant": variant, "size": SIZES[1], "cases": cases}
        meter, rows, _ = stack.enter_context(open_database(databases, service, **options))
        runs = 1 if variant == "skewed" else UNTIL_GENERIC
        return [
            max(sum(read.rows for read in meter.measure(case, rows).values()) for _ in range(runs)) for case in cases
        ]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("variant", "cases"),
    [
        pytest.param("small_tenant_with_index", SAMPLE, id="sample"),
        pytest.param("small_tenant_with_index", LISTINGS, id="tenant with an index"),
        pytest.param("small_tenant", LISTINGS, id="tenant without an index"),
        pytest.param("skewed", skewed.CASES, id="skewed"),
    ],
)
def test_forced_plans_read_at_most_twice_as_much(mesh_storage_databases, service, monkeypatch, variant, cases):
    forced = count_rows(mesh_storage_databases, service, variant, cases)
    monkeypatch.setattr(IndexPlans, "choose", lambda *_, **__: None)
    free = count_rows(mesh_storage_databases, service, variant, cases)
    assert sum(free) > 0
    failures = [
        f"{case.name}: {ours} rows instead of {theirs}"
        for case, ours, theirs in zip(cases, forced, free, strict=True)
        if ours > 2 * theirs + SLACK
    ]
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)
