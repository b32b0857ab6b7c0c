"""Backups and restores ignore the application's listeners, and accept a URL."""

from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import Connection

from mesh_storage import InvalidInputError, MeshStorage, backup
from tests.support.both_apis import opener
from tests.support.helpers import listening
from tools.archives import extract_backup


@pytest.fixture
def fired():
    """Yield a list that records the calls of global engine, pool, dialect and connection listeners."""
    calls = []
    with ExitStack() as stack:
        for name in ("connect", "checkout", "engine_connect", "begin", "before_cursor_execute", "do_execute", "commit"):
            stack.enter_context(listening(name, lambda *_, name=name: calls.append(name)))
        stack.enter_context(listening("begin", lambda _: calls.append("begin of Connection"), Connection))
        yield calls


@pytest.mark.timing
@pytest.mark.parametrize("api", ["sync", "asyncio"])
def test_open_verified_backup_and_restore_work_under_a_role_listener(api, tmp_path):
    switching = listening("begin", lambda connection: connection.exec_driver_sql("SET LOCAL ROLE absent"))
    with switching, opener(api) as opens, opens("memory:") as storage:
        storage.backup(tmp_path / "backup", verify=True)
        storage.restore(tmp_path / "backup", overwrite=True)


@pytest.mark.heavy
def test_restore_of_an_older_schema_fires_no_events(mesh_storage_url, fired, tmp_path):
    path = extract_backup(Path(__file__).parent.parent / "stored/0009", tmp_path)
    backup.verify(path)
    backup.restore(mesh_storage_url, path, overwrite=True)
    assert fired == []
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.nodes.count()
    assert {"begin", "begin of Connection", "checkout"} <= set(fired)


def test_backup_and_restore_accept_a_url_and_reject_other_types(storage, tmp_path):
    storage.state.put("key", b"saved")
    backup.backup(storage.url, tmp_path / "backup")
    storage.state.delete("key")
    backup.restore(storage.url, tmp_path / "backup", overwrite=True)
    assert storage.state.get("key").value == b"saved"
    for function in (backup.backup, backup.restore):
        for server in (storage, None):
            with pytest.raises(InvalidInputError, match="server must be a database URL"):
                function(server, tmp_path / "other")
