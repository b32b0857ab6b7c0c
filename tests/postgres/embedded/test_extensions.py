"""The bundled server has exactly the extensions that the manual lists."""

import re
from pathlib import Path

import pytest

from mesh_storage import MeshStorage
from tests.support.schema_helpers import execute, rows


@pytest.mark.heavy
@pytest.mark.usefixtures("bundled_server")
def test_bundled_server_has_the_documented_extensions() -> None:
    manual = (Path(__file__).parents[3] / "docs" / "bundled-server.md").read_text()
    documented = re.findall(r"`(\w+)`", manual.partition(" extensions: ")[2].partition(".")[0])
    with MeshStorage.open("memory:") as storage:
        assert [
            name for (name,) in rows(storage.url, "SELECT name FROM pg_available_extensions ORDER BY 1")
        ] == documented
        execute(storage.url, *(f"CREATE EXTENSION IF NOT EXISTS {name}" for name in documented))
        execute(storage.url, "SELECT gen_random_uuid(), sha256('')")
