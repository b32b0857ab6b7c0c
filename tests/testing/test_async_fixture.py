"""`async_mesh_storage` works with both plugins for async tests."""

import pytest

from tests.docs.conftest import run

SETTINGS = "[pytest]\nasyncio_default_fixture_loop_scope = function"
TESTS = """
import pytest

pytest_plugins = ["mesh_storage.testing"]
storages = []


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.mark.{marker}
@pytest.mark.parametrize("repetition", range(2))
async def test_fresh(async_mesh_storage, mesh_storage, repetition):
    storages.append(async_mesh_storage)
    assert await async_mesh_storage.state.count() == 0
    await async_mesh_storage.state.put("key", b"")
    assert mesh_storage.state.count() == 1


def test_closed(async_mesh_storage):
    assert [repr(storage).endswith("closed>") for storage in storages] == [True, True]
"""


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("marker", "options"),
    [
        ("anyio", ""),
        ("anyio", "-p no:asyncio"),
        ("asyncio", "-p no:anyio"),
        ("asyncio(loop_scope='module')", ""),
        ("filterwarnings('error')", "--asyncio-mode auto"),
    ],
)
def test_fixture_gives_each_test_a_storage_and_closes_it(marker, options, tmp_path):
    if "no:asyncio" not in options:
        pytest.importorskip("pytest_asyncio")
    (tmp_path / "test_example.py").write_text(TESTS.format(marker=marker))
    (tmp_path / "pytest.ini").write_text("" if "no:asyncio" in options else SETTINGS)
    status, output = run("python", "-m", "pytest", "-W", "error", *options.split(), cwd=tmp_path)
    assert (status, "3 passed" in output) == (0, True), output
