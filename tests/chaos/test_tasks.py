"""Run one periodic task in three processes while they and the servers are killed, frozen and replaced."""

import os
from itertools import pairwise

import pytest

from tests.chaos.disturber import Disturber
from tests.chaos.failures import SEED
from tests.chaos.history import Record
from tests.chaos.task_runner import INTERVAL_S
from tests.chaos.test_consumers import ENDS, LEASE_S, Workers
from tests.support.processes import eventually

pytestmark = pytest.mark.heavy

SECONDS = float(os.environ.get("CHAOS_SECONDS") or 15)


@pytest.mark.timeout(SECONDS + 240)
def test_no_interval_commits_twice_and_the_task_always_resumes(cluster, tmp_path):
    def list_runs():
        with cluster.session() as session:
            return session.execute("SELECT due, started FROM runs ORDER BY due").fetchall()

    record, log = Record(), tmp_path / "log"
    with cluster.session() as session:
        session.execute("CREATE TABLE runs (due float8, started float8)")
    with Workers(["tests.chaos.task_runner", cluster.url, str(LEASE_S)], log, count=3) as workers:
        Disturber(cluster, record, SEED).disturb(SECONDS)
        before = len(list_runs())
        assert eventually(lambda: len(list_runs()) > before + 2), log.read_text()[-3000:]
    runs = list_runs()
    print(f"\nCHAOS_SEED={SEED}: {len(runs)} runs, {dict(record.disturbances)}, {workers.ends}, hung {workers.hung}")
    assert min(later[0] - earlier[0] for earlier, later in pairwise(runs)) > INTERVAL_S - 1e-5
    assert all(started >= due for due, started in runs)
    assert set(workers.ends) <= ENDS, "\n\n".join(workers.last_words)
