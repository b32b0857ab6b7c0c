"""The counts of ordinary calls, and the rules by which `make bench` fails."""

import json
import subprocess
import sys
from contextlib import nullcontext

import pytest

from benchmarks.cost import __main__ as command
from benchmarks.cost.report import Cost
from benchmarks.harness import limits
from tests.support.platforms import needs_linux
from tools import archives


@needs_linux("psycopg traces the protocol only on Linux")
@pytest.mark.parametrize("api", ["sync", "async"])
def test_calls_send_the_expected_statements_and_round_trips(api, mesh_storage_url):
    worker = [sys.executable, "-m", "benchmarks.cost.worker", api, mesh_storage_url.replace("+psycopg", "")]
    counts = json.loads(subprocess.check_output(worker, cwd=archives.ROOT))
    recorded = limits.load()["cost"]
    names = [name.removesuffix(": statements") for name in recorded if name.endswith(": statements")]
    assert counts == {name: [recorded[f"{name}: statements"], recorded[f"{name}: round trips"]] for name in names}


@pytest.fixture
def fake_counts(benchmark_page, monkeypatch):
    """Record a call's counts, and return a function that sets those of the async API in each layout."""

    def install(*layouts):
        def measure(_server, _tree, api, _only, layout):
            return {"get state": layouts[layout] if api == "async" else Cost(2, 1, 100)}

        monkeypatch.setattr(command, "_measure", measure)

    monkeypatch.setattr(command.shutil, "which", lambda name: name if name == "valgrind" else None)
    install(*[Cost(2, 1, 200)] * 2)
    command.main(["--record"])
    assert "| get state | 2 | 1 | 0 | 0 | 1.00 | 1.05 | 0.63 | 2.00 | 2.1 |" in benchmark_page.read_text()
    return install


@pytest.mark.parametrize(
    ("layouts", "message"),
    [
        ([Cost(2, 1, 210)], None),
        ([*[Cost(2, 1, 220)] * 3, Cost(2, 1, 200)], None),
        ([Cost(2, 1, 211)] * 4, "async instructions / pool is 2.11, but the limit is 2.1"),
        ([Cost(3, 1, 200)] * 4, "statements is 3, but the limit is 2"),
        ([Cost(2, 2, 200)] * 4, "round trips is 2, but the limit is 1"),
    ],
)
def test_count_fails_if_it_exceeds_its_limit_in_every_layout(fake_counts, layouts, message):
    fake_counts(*layouts)
    with pytest.raises(SystemExit, match=f"^get state: {message}$") if message else nullcontext():
        command.main([])


@pytest.mark.parametrize(("valgrind", "remedy"), [(None, "apt-get install valgrind"), ("valgrind", "check the commit")])
def test_missing_valgrind_or_history_names_the_remedy(valgrind, remedy, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(command.shutil, "which", lambda _: valgrind)
    monkeypatch.setattr(archives, "ROOT", tmp_path)
    with pytest.raises(SystemExit, match=r"^2$"):
        command.main(["--against", "HEAD"])
    assert remedy in capsys.readouterr().err
