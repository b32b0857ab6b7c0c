"""The examples of docs/citus.md and docs/scaling.md that need no cluster. tests/citus/ runs the whole Citus recipe."""

import shutil

import pytest

from mesh_storage import partition
from tests.docs.conftest import ROOT, run
from tests.docs.test_documents import RUNNABLE, USES_EACH
from tests.examples.documented_services import OPERATOR, enroll, save_programs, serving
from tests.support.processes import eventually

pytestmark = pytest.mark.heavy


(FIRST,) = [block for block in RUNNABLE if block.document == "citus.md" and block.language == "python"]
(LOOPS,) = [block for block in RUNNABLE if USES_EACH.search(block.text)]


@pytest.mark.guarantee(name="manual")
def test_first_example_prints_the_documented_partition():
    assert run("python", "-c", FIRST.text) == (0, FIRST.output)


@pytest.mark.guarantee(name="manual")
def test_enrollment_names_the_partition_and_the_token_is_then_cached(tmp_path, mesh_storage_url, raw):
    save_programs(tmp_path, {"CACHE_S = 60": "CACHE_S = 600"})
    with serving("uvicorn partitioned:app", tmp_path, mesh_storage_url) as (_, client):
        parameters = {"name": "gw-1", "ip_address": "10.0.0.1"}
        assert client.post("/devices", params=parameters).status_code == 401
        enrolled = client.post("/devices", params=parameters, headers=OPERATOR).json()
        assert enrolled["partition"] == partition(enrolled["device"], 4)
        for _ in range(2):  # The second token replaces a cached one.
            path, headers = enroll(client, "gw-1")
            assert client.post(f"{path}/state", json={}, headers=headers).status_code == 200
        raw.execute("ALTER TABLE node_tokens RENAME TO unreachable")
        assert client.post(f"{path}/state", json={}, headers=headers).status_code == 200
        assert client.post(f"{path}/results/nonsense", headers=headers).status_code == 422


@pytest.mark.parametrize(
    ("revocation", "status"),
    [
        ("DELETE FROM node_tokens", 401),
        ("UPDATE node_tokens SET digest = 'other'", 401),
        ("ALTER TABLE node_tokens RENAME TO unreachable", 500),
    ],
    ids=["deleted", "replaced", "refresh fails"],
)
def test_cached_token_stops_working(tmp_path, mesh_storage_url, raw, revocation, status):
    save_programs(tmp_path, {"CACHE_S = 60": "CACHE_S = 1"})
    with serving("uvicorn partitioned:app", tmp_path, mesh_storage_url) as (_, client):
        path, headers = enroll(client, "gw-1")
        assert client.post(f"{path}/state", json={}, headers=headers).status_code == 200
        raw.execute(revocation)
        assert eventually(lambda: client.post(f"{path}/state", json={}, headers=headers).status_code == status)


@pytest.mark.guarantee(name="manual")
def test_loops_cover_every_database_and_continue_after_a_failure(tmp_path):
    shutil.copy(ROOT / "examples/each.sh", tmp_path)
    status, said = run("bash", "-euc", LOOPS.text, cwd=tmp_path)
    assert status == 0, said
    assert sorted(path.name.split("-")[1] for path in tmp_path.glob("backup-*")) == ["eu", "us"]
    assert run("sh", "each.sh", 'echo "$NAME"; [ "$NAME" = us ]', cwd=tmp_path) == (1, "eu\nfailed for eu\nus\n")
    (tmp_path / "databases.txt").write_text("# A comment\n\nembedded:eu\n")
    assert run("sh", "each.sh", "true", cwd=tmp_path) == (1, "failed for embedded:eu\n")
    (tmp_path / "databases.txt").unlink()
    assert run("sh", "each.sh", "true", cwd=tmp_path)[0] == 1
