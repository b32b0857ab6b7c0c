"""Tests that each call reads about as many rows as it works on, whatever the database has been through.

To run some of the cases, set HISTORY_CASES to a regular expression:

    HISTORY_CASES='messages.(claim|ack)' pytest tests/history -k one_row_left-plain
"""

import math
import os
import re
from contextlib import ExitStack

import pytest

from mesh_storage import MeshStorageError
from mesh_storage._features.queue import scan_hints
from mesh_storage._postgres.adapters import prepared
from tests.history import skewed
from tests.history.budget import SIZES, find_excess
from tests.history.cases import CASES
from tests.history.database import open_database
from tests.history.histories import HISTORIES
from tests.support import batches

# Shared fixtures
always_batched = batches.always_batched

pytestmark = pytest.mark.one_server  # In a distributed database, the workers read the rows.

WORST = ("one_row_left", "empty_with_pages")
RUNS = [
    pytest.param("one_row_left", "plain", marks=pytest.mark.guarantee(name="stale statistics")),
    *((history, "plain") for history in HISTORIES if history != "one_row_left"),
    *((history, variant) for history in WORST for variant in ("tenants", "pgbouncer", "session", "generic")),
    ("accurate", "generic"),
    *((history, "skewed") for history in ("accurate", *WORST)),
]


@pytest.fixture
def no_timers(monkeypatch):
    """Keep plans and scans independent of the machine's speed."""
    monkeypatch.setattr(prepared, "PLAN_LIFE_S", math.inf)
    monkeypatch.setattr(scan_hints, "_FROM_THE_BEGINNING_S", 0.0)


def check_case(case, databases):
    """Return a line that describes the failure, or None."""
    # The first scan over the index entries of an earlier, rolled-back case counts them and marks them as dead, so an
    # excess has to show twice. VACUUM would remove those entries, but also replace the statistics.
    for _ in range(2 if case.is_repeatable else 1):
        try:
            measured = [database.meter.measure(case, database.rows) for database in databases]
        except MeshStorageError as error:
            return f"{case.name}: {type(error).__name__}: {str(error).splitlines()[0]}"
        excess = find_excess(case, measured, [database.row_counts for database in databases])
        if excess is None:
            break
    return excess


@pytest.mark.heavy
@pytest.mark.usefixtures("always_batched", "no_timers")
@pytest.mark.parametrize(("history", "variant"), RUNS)
def test_calls_read_only_their_own_rows(mesh_storage_databases, service, history, variant):
    known = [skewed.adapt(case, history) for case in skewed.CASES] if variant == "skewed" else CASES
    cases = [case for case in known if re.search(os.environ.get("HISTORY_CASES", ""), case.name)]
    assert cases, "HISTORY_CASES matches no case"
    options = {"history": history, "variant": variant, "cases": cases}
    with ExitStack() as stack:
        # With one database per size, a case meets the same dead rows in both.
        databases = [
            stack.enter_context(open_database(mesh_storage_databases, service, size=size, **options)) for size in SIZES
        ]
        failures = [failure for case in cases if (failure := check_case(case, databases))]
    if failures:
        summary = f"{len(failures)} of {len(cases)} cases fail (reads at size {SIZES[0]}->{SIZES[1]}):"
        pytest.fail("\n".join([summary, *failures]), pytrace=False)
