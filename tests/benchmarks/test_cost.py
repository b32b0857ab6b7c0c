"""The counts of ordinary calls, and the rules by which `make bench` fails."""

import json
import subprocess
import sys
from contextlib import nullcontext

import pytest

from benchmarks.cost import __main__ as command
from benchmarks.cost import cpu
from benchmarks.cost.targets import CPU_LIMITS, TARGETS, Cost, find_misses, find_regressions
from tests.support.platforms import needs_linux
from tools import archives


@needs_linux("psycopg traces the protocol only on Linux")
@pytest.mark.parametrize("api", ["sync", "async"])
def test_calls_send_the_expected_statements_and_round_trips(api, mesh_storage_url):
    worker = [sys.executable, "-m", "benchmarks.cost.worker", api, mesh_storage_url.replace("+psycopg", "")]
    counts = json.loads(subprocess.check_output(worker, cwd=archives.ROOT))
    assert counts == {name: [target.statements, target.round_trips] for name, target in TARGETS.items()}


@pytest.mark.parametrize(
    ("cost", "expected"),
    [
        (Cost(2, 1, 105), []),
        (Cost(3, 2, 106), ["put state takes 106 instructions instead of 100"]),
        (Cost(3, 3, 90), ["put state takes 3 round trips instead of 2"]),
        (Cost(4, 2, 90), ["put state takes 4 statements instead of 3"]),
    ],
)
def test_each_count_can_be_a_regression(cost, expected):
    assert [*find_regressions({"put state": cost}, {"put state": Cost(3, 2, 100)})] == expected


def test_counts_of_model_calls_are_compared_with_the_release_too():
    regressions = find_regressions({"get node": Cost(1, 1, 106)}, {"get node": Cost(1, 1, 100)})
    assert [*regressions] == ["get node takes 106 instructions instead of 100"]


@pytest.mark.parametrize(("times", "fails"), [([55], False), ([60, 56, 54], False), ([60, 60, 60, 56], True)])
def test_cpu_limit_fails_only_if_every_process_exceeds_it(times, fails, monkeypatch):
    remaining = {"sync": [10], "async": [*times]}
    monkeypatch.setattr(cpu, "measure", lambda api, calls, _: dict.fromkeys(calls, (remaining[api].pop(0), 100)))
    message = "^page of 100, unit of work, async takes 0.560 times the CPU of Session, but the limit is 0.55$"
    with pytest.raises(SystemExit, match=message) if fails else nullcontext():
        command.main(["--cpu", "--only", "page of 100, unit of work", "--against", ""])
    assert remaining == {"sync": [], "async": []}


@pytest.mark.heavy
@pytest.mark.parametrize("api", ["sync", "async"])
def test_every_call_with_a_cpu_limit_is_timed(api, monkeypatch):
    monkeypatch.setattr(cpu, "ROUNDS", 1)
    assert cpu.measure(api, CPU_LIMITS, archives.ROOT).keys() == CPU_LIMITS.keys()


def test_calls_are_compared_with_their_own_baselines():
    counts = {"get message": 64, "get state": 62, "get node": 300}
    misses = find_misses({name: Cost(1, 1, n) for name, n in counts.items()}, dict.fromkeys(counts, Cost(1, 1, 100)))
    assert [miss.split(" times")[0] for miss in misses] == ["get message takes 0.640"]


@pytest.mark.parametrize(
    ("layouts", "exceeded"),
    [([""], ""), (["put", ""], ""), (["put", "put page", "page"], ""), (["put page", "put", "put", "page put"], "put")],
)
def test_gate_fails_only_for_a_limit_that_every_layout_exceeds(layouts, exceeded, monkeypatch):
    counted = []

    def check(*_arguments, layout):
        counted.append(layout)
        return {name: name for name in layouts[layout].split()}

    monkeypatch.setattr(command.shutil, "which", lambda name: name if name == "valgrind" else None)
    monkeypatch.setattr(command, "_check", check)
    monkeypatch.setattr(command, "CPU_LIMITS", {})
    with pytest.raises(SystemExit, match=f"^{exceeded}$") if exceeded else nullcontext():
        command.main(["--against", ""])
    assert counted == [*range(len(layouts))]


@pytest.mark.parametrize(("valgrind", "remedy"), [(None, "apt-get install valgrind"), ("valgrind", "--against ''")])
def test_missing_valgrind_or_history_names_the_remedy(valgrind, remedy, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(command.shutil, "which", lambda _: valgrind)
    monkeypatch.setattr(archives, "ROOT", tmp_path)
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main([])
    assert remedy in capsys.readouterr().err
