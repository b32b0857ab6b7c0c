"""`make test-citus` runs both modes, and names the remedy if it has no cluster."""

import pytest

from tools import test_citus as runner


def test_missing_installation_is_reported_with_both_remedies(monkeypatch, tmp_path, capsys):
    monkeypatch.delenv("CITUS_URL", raising=False)
    monkeypatch.setenv("CITUS_BIN", str(tmp_path))
    assert runner.main([]) == 1
    error = capsys.readouterr().err
    assert all(part in error for part in (str(tmp_path), "CITUS_BIN", "CITUS_URL"))


def test_database_without_citus_is_reported(monkeypatch, mesh_storage_url, capsys):
    monkeypatch.setenv("CITUS_URL", mesh_storage_url)
    assert runner.main([]) == 1
    assert "CREATE EXTENSION citus" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "statuses", "settings", "expected"),
    [
        ([], [0, 0], [None, "true"], 0),
        ([], [0, 1], [None, "true"], 1),
        ([], [1], [None], 1),
        (["--mode", "coordinator"], [0], [None], 0),
        (["--mode", "direct", "-m", "slow"], [0], ["true"], 0),
        (["tests/citus/test_direct_clocks.py"], [5, 0], [None, "true"], 0),
        (["-k", "misspelled"], [5, 5], [None, "true"], 5),
    ],
)
def test_selected_modes_run_until_one_fails(monkeypatch, arguments, statuses, settings, expected):
    used = []

    def call(_command, *, env, **_):
        used.append(env.get("MESH_STORAGE_CITUS_DIRECT"))
        return statuses[len(used) - 1]

    monkeypatch.setenv("MESH_STORAGE_CITUS_DIRECT", "1")
    monkeypatch.setattr(runner, "select_cluster", dict)
    monkeypatch.setattr(runner.subprocess, "call", call)
    assert runner.main(arguments) == expected
    assert used == settings
