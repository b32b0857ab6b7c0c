"""A command reads its settings once, and says if they name no database."""

import os

import pytest

from mesh_storage.cli import Exit
from tests.support.platforms import needs_posix

pytestmark = needs_posix("pipes and the bundled server")


@pytest.fixture(autouse=True)
def _clean_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MESH_STORAGE_URL", raising=False)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))


@pytest.mark.parametrize(
    "command", ["upgrade", "schema", "health", "maintain", "verify-log", "repair", "nodes list", "config set a 1"]
)
def test_command_reads_an_env_pipe_only_once(call, mesh_storage_url, tmp_path, command):
    reading, writing = os.pipe()
    os.write(writing, f"MESH_STORAGE_URL={mesh_storage_url}\n".encode())
    os.close(writing)
    (tmp_path / ".env").symlink_to(f"/dev/fd/{reading}")
    status, _, error = call(*command.split())
    os.close(reading)
    # A second read would find the pipe empty, so the command would report that no URL is set.
    assert (status, error) == (Exit.OK, "")
    assert not any(path.is_dir() for path in tmp_path.iterdir())


@pytest.mark.parametrize("command", ["upgrade", "backup nightly", "health", "maintain", "config set a 1"])
def test_command_fails_without_a_url(call, command):
    status, _, error = call(*command.split())
    assert status == Exit.CONFIGURATION
    assert "no database is configured" in error


@pytest.mark.parametrize("command", ["backup monday", "nodes list"])
def test_missing_database_is_blamed_on_the_path_only_if_one_was_given(call, command):
    status, _, error = call(*command.split(), "--url=embedded:")
    assert (status, "add a path" in error, "correct the path" in error) == (Exit.UNAVAILABLE, True, False)
    assert "correct the path" in call(*command.split(), "--url=embedded:typo")[2]
