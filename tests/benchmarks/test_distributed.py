"""Test the benchmarks for Citus. Speed is not asserted, and only the last tests need Citus."""

import math
import os
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.fleet import report, scale_out
from benchmarks.fleet.__main__ import main
from benchmarks.fleet.ordering import audit_order
from benchmarks.fleet.outage import OutageLog, count_lost
from benchmarks.fleet.plan import Plan
from benchmarks.fleet.report import EventCpu, OrderFindings, OutageDamage
from benchmarks.fleet.server import start_citus
from mesh_storage import MeshStorage, Message
from mesh_storage.testing import Databases
from tests.support.platforms import needs_linux
from tests.support.processes import ROOT

needs_citus = pytest.mark.skipif(not os.environ.get("CITUS_BIN"), reason="CITUS_BIN is not set")


def test_workers_table_projects_each_run_from_its_own_control():
    def run(design, control, coordinator, workers):
        return scale_out.Run(design, 10, 0.4, EventCpu(9, control, []), EventCpu(9, coordinator, workers))

    runs = [run("partitioned", control, 10, [40, worker]) for control, worker in ((100, 50), (200, 50), (180, 60))]
    _, _, partitioned, coordinator = scale_out.format_table([*runs, run("coordinator", 100, 200, [50])]).splitlines()
    assert partitioned.endswith("| 3 | 180 µs | 50 µs | 10 µs | 3.00 | 18.0 |")
    assert coordinator.endswith("| 1 | 100 µs | 50 µs | 200 µs | 0.50 | 0.5 |")


def test_outage_audit_finds_lost_heartbeats_and_acknowledgements(mesh_storage_databases: Databases) -> None:
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        storage.node_states.put("node", {"kept": True})
        storage.messages.send_many(Message(id=id_, from_node="api", to_node=id_, content=b"") for id_ in "ab")
        (delivery,) = storage.messages.claim("a")
        storage.messages.ack(delivery, result=b"ok")
        log = OutageLog(heartbeats={("node", "kept"), ("node", "lost")}, acknowledged={"a", "b", "c"})
        assert count_lost(url, [log]) == (1, 2)


@pytest.mark.parametrize(
    ("claims", "reordered"),
    [
        pytest.param("a b c", 0, id="in order"),
        pytest.param("a c b", 0, id="overlapping sends"),
        pytest.param("a b f", 0, id="failed send commits late"),
        pytest.param("a a b", 0, id="lease expired"),
        pytest.param("b a c", 1, id="overtaken"),
        pytest.param("a b a", 1, id="back after its successor"),
        pytest.param("ab c", 1, id="claimed together"),
    ],
)
def test_order_audit_compares_sends_and_claims_across_processes(claims: str, reordered: int) -> None:
    sender = OutageLog(sends={"f": (0, math.inf), "a": (1, 2), "b": (3, 5), "c": (4, 6)})
    receiver = OutageLog(claims={"node": [(time, list(ids)) for time, ids in enumerate(claims.split(), 10)]})
    assert audit_order([sender, receiver]).reordered == reordered


def test_order_audit_counts_only_commands_that_could_overtake() -> None:
    sends = {"a": (1, 2), "b": (4, 5), "c": (6, 7)}
    log = OutageLog(sends=sends, claims={"node": [(3, ["a"]), (8, ["b"]), (9, ["c"])]})
    assert audit_order([log]) == OrderFindings(queued=1, reordered=0)


@pytest.mark.parametrize(
    "fault",
    [
        {"unfinished": 1},
        {"duplicated": 1},
        {"damage": OutageDamage(0, 1, 0)},
        {"damage": OutageDamage(0, 0, 1)},
        {"order": OrderFindings(queued=9, reordered=1)},
        {"order": OrderFindings(queued=0, reordered=0)},
    ],
)
def test_rebalance_fails_for_each_broken_guarantee(fault: dict[str, object]) -> None:
    plan = Plan("library", 100, 60, key=True, workers=2, kill_worker=True, rebalance=True)
    recorded = report.load(ROOT / "benchmarks/fleet.json")[0]
    passed = replace(recorded, plan=plan, unfinished=0, damage=OutageDamage(1, 0, 0), order=OrderFindings(9, 0))
    assert not passed.find_violations()
    assert replace(passed, **fault).find_violations()


@needs_citus
@pytest.mark.heavy
@needs_linux("the benchmark reads /proc")
def test_scale_out_benchmark_measures_every_server():
    run = scale_out.measure("partitioned", workers=2, nodes=500, seconds=5, tick=0.4)
    assert (len(run.control.workers), len(run.cluster.workers)) == (0, 2)
    assert 0 < run.capacity <= run.ceiling


@needs_citus
@pytest.mark.heavy
@needs_linux("the benchmark reads /proc")
def test_fleet_distributes_its_database_on_a_given_coordinator(tmp_path: Path) -> None:
    path = tmp_path / "citus.json"
    with start_citus(1) as servers:
        main(["--nodes", "100", "--seconds", "2", "--url", servers.url, "--json", str(path)])
    (result,) = report.load(path)
    assert (result.plan.workers, result.unfinished, result.errors) == (1, 0, {})
    assert result.broadcast.acknowledged == 95


@needs_citus
@pytest.mark.heavy
@pytest.mark.timeout(300)
@needs_linux("the benchmark reads /proc")
def test_killed_worker_affects_only_its_own_nodes(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--nodes", "300", "--seconds", "9", "--workers", "2", "--kill-worker"])
    output = capsys.readouterr().out
    assert "heartbeat: UnavailableError" in output
    assert " 0 errors on other workers; 0 heartbeats and 0 acknowledgements lost" in output


@needs_citus
@pytest.mark.heavy
@pytest.mark.timeout(300)
@pytest.mark.parametrize("path", [[], ["--direct"]], ids=["coordinator", "direct"])
@needs_linux("the benchmark reads /proc")
def test_rebalanced_fleet_loses_and_reorders_nothing(path: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    main(["--nodes", "900", "--seconds", "36", "--workers", "2", "--rebalance", "--key", *path])
    output = capsys.readouterr().out
    assert "moved these shards" in output
    assert "heartbeat: UnavailableError" in output
    assert " 0 reordered" in output
