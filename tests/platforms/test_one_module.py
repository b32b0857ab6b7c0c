"""Platform differences stay in one module, and the client needs nothing that Windows lacks."""

import re
from pathlib import Path

import pytest

import mesh_storage
from tests.support.platforms import needs_posix
from tests.support.processes import python

PACKAGE = Path(mesh_storage.__file__).parent
WITHOUT_POSIX = """
import asyncio, os, select, sys
import alembic.command, concurrent.futures.thread, psycopg, pydantic_settings, sqlalchemy.orm
asyncio.new_event_loop().close()  # Python 3.14 chooses the kind of loop by sys.platform on first use.
del os.register_at_fork, os.fork, select.poll
sys.modules["fcntl"] = sys.modules["pwd"] = None
sys.platform = "win32"

import mesh_storage.backup, mesh_storage.cli.commands, mesh_storage.topology
from mesh_storage import ConfigurationError, MeshStorage
from mesh_storage.aio import AsyncMeshStorage

async def put():
    async with AsyncMeshStorage.open(sys.argv[1]) as storage:
        await storage.state.put("k", b"1")

asyncio.run(put())
with MeshStorage.open(sys.argv[1]) as storage, storage.begin() as uow:
    print(uow.state.get("k").value, uow.session.scalar(sqlalchemy.text("SHOW datestyle"))[:3])
try:
    MeshStorage.open("memory:")
except ConfigurationError as error:
    print(error)
"""


def test_only_the_platforms_module_branches_on_the_platform():
    branch = re.compile(r"(?m)^(?!\s*assert ).*\b(sys\.platform|os\.name|platform\.system)\b")
    branching = [path for path in PACKAGE.rglob("*.py") if branch.search(path.read_text(encoding="utf-8"))]
    assert sorted(branching) == [PACKAGE / "_util" / "platforms.py"]


@pytest.mark.heavy
@needs_posix("it imitates Windows, where the other tests of this directory apply")
def test_client_works_without_posix_functions(mesh_storage_url):
    result, error = python(WITHOUT_POSIX, mesh_storage_url).splitlines()
    assert result == "b'1' ISO"
    assert "does not run on Windows" in error
