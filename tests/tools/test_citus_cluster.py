"""`make test-citus` says what is missing if it has no cluster."""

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
