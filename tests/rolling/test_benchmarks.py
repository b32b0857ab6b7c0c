"""Run the benchmarks that start processes of the previous release. Speed is not asserted."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from tests.rolling.conftest import taken
from tests.support.platforms import needs_linux
from tools.archives import PREVIOUS_COMMIT

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(300), needs_linux("the benchmarks read /proc")]


@pytest.fixture(autouse=True)
def _require_history(tmp_path: Path) -> None:
    taken(PREVIOUS_COMMIT, tmp_path)


def test_fleet_rolls_forward_and_back_without_losing_a_command() -> None:
    from benchmarks.fleet.plan import Plan
    from benchmarks.fleet.run import LATE_ROLL, run_fleet

    result = run_fleet(Plan("library", 200, 10, roll=PREVIOUS_COMMIT), None)
    assert (result.unfinished, result.duplicated) == (0, 0)
    assert result.errors.keys() <= {LATE_ROLL}  # A busy machine starts the processes slowly.
    assert replace(result, errors={"send: UnavailableError": 1}).find_violations()


@pytest.mark.parametrize("websockets", [False, True])
def test_previous_release_serves_a_fleet_with_its_own_example(*, websockets: bool) -> None:
    from benchmarks.fleet.plan import Plan
    from benchmarks.fleet.run import run_fleet
    from benchmarks.harness.releases import extract_release

    plan = Plan("library", 200, 3, features=("tokens",), http=1, websockets=websockets)
    with extract_release(PREVIOUS_COMMIT) as release:
        result = run_fleet(plan, None, library=release)
    assert (result.unfinished, result.errors) == (0, {})


@pytest.mark.skipif(not shutil.which("valgrind"), reason="Valgrind is not installed")
def test_call_is_counted_with_both_releases(capsys: pytest.CaptureFixture[str]) -> None:
    from benchmarks.cost.__main__ import main

    main(["--only", "add 100 nodes"])
    assert "| add 100 nodes | 5 | 2 |" in capsys.readouterr().out
