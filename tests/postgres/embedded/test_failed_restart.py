"""The bundled server keeps trying to restart."""

import os
import signal

import pytest

from mesh_storage import MeshStorage, UnavailableError
from tests.support.platforms import needs_posix
from tests.support.processes import eventually


@pytest.mark.timing
@needs_posix("the bundled server")
def test_server_returns_once_it_can_start_and_errors_give_its_reason(tmp_path):
    with MeshStorage.open(f"embedded:{tmp_path}") as storage:
        storage.state.put("plan", b"one")
        settings = tmp_path / "data" / "postgresql.auto.conf"
        settings.write_text("shared_buffers = 'invalid'\n")
        os.kill(int((tmp_path / "data" / "postmaster.pid").read_text().split()[0]), signal.SIGQUIT)
        assert eventually(lambda: "contains errors" in str(storage.health().error))
        with pytest.raises(UnavailableError, match="contains errors"):
            MeshStorage.open(f"embedded:{tmp_path}")
        moved = settings.parent.rename(tmp_path / "moved")
        assert eventually(lambda: "No such file" in str(storage.health().error))
        moved.rename(settings.parent)
        settings.write_text("")
        assert storage.with_options(within=60).state.get("plan").value == b"one"
