"""Tests for the pass, fail and skip results of the PostgreSQL version matrix."""

import os
import runpy
import subprocess
import sys
import tempfile
from pathlib import Path

import psycopg
import pytest

ROOT = Path(__file__).parent.parent.parent
ONLY_16_PASSES = """
import psycopg

def test_version(mesh_storage_url):
    with psycopg.connect(mesh_storage_url) as connection:
        assert connection.info.server_version // 10_000 == 16
"""


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("versions", "status", "said"),
    [
        (["18", "16"], 1, ["PostgreSQL 18: failed (pytest ended with 1)", "PostgreSQL 16: passed"]),
        (["--require", "99", "16"], 1, ["PostgreSQL 99: skipped: not found", "PostgreSQL 16: passed"]),
        (["99"], 1, ["PostgreSQL 99: skipped: not found"]),
    ],
)
def test_matrix_run_fails_when_postgres_version_fails_or_is_missing(
    tmp_path: Path, versions: list[str], status: int, said: list[str]
) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\n")
    (tmp_path / "test_version.py").write_text(ONLY_16_PASSES)
    for_pytest = ["-q", "-p", "mesh_storage.testing", "-c", tmp_path / "pytest.ini", tmp_path]
    command = [sys.executable, ROOT / "tools/test_matrix.py", *versions, "--", *for_pytest]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=170)
    assert [line for line in done.stdout.splitlines() if line.startswith("PostgreSQL ")] == said
    assert done.returncode == status


@pytest.mark.heavy
@pytest.mark.skipif(os.geteuid() != 0, reason="only root runs the server under another account")
def test_matrix_server_does_not_inherit_root_groups() -> None:
    matrix = runpy.run_path(str(ROOT / "tools/test_matrix.py"))
    with tempfile.TemporaryDirectory() as directory:  # tmp_path is accessible only to root.
        Path(directory).chmod(0o701)
        installed = Path(directory, "installed")
        installed.symlink_to(matrix["find"]("16").parent)
        with matrix["server"](installed / "bin") as url, psycopg.connect(url) as connection:
            assert connection.execute("SELECT 1").fetchone() == (1,)
