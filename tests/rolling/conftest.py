"""The newest release, taken from the history of this repository, and run by the packages that are installed here."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from mesh_storage.testing import Databases
from tests.support.processes import ROOT
from tools.archives import extract

COMMIT, HEAD = "846cb47", "0022"
"""The newest release and the revision of its schema: the one place to change when another one is out."""
PROGRAMS = Path(__file__).parent / "programs"


@dataclass(frozen=True)
class Release:
    """The files of a release."""

    path: Path

    def start(self, url: str, *arguments: str | Path) -> subprocess.Popen[str]:
        """Start Python with the release in place of this checkout, on a database."""
        environment = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
        return subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.path,
            env=environment | {"PYTHONPATH": f"{self.path}:{PROGRAMS}", "CHECKOUT": str(ROOT), "MESH_STORAGE_URL": url},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, url: str, *arguments: str | Path) -> tuple[int, str]:
        """Run Python with the release, and return its exit status and what it said."""
        with self.start(url, *arguments) as process:
            said, _ = process.communicate(timeout=120)
        return process.returncode, said


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Return the newest release."""
    return taken(COMMIT, tmp_path_factory.mktemp("release"))


def taken(commit: str, path: Path) -> Release:
    """Take a release from the history into an empty directory."""
    archive = path.with_suffix(".tar")
    taken = subprocess.run(
        ["git", "archive", f"--output={archive}", commit], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if taken.returncode:
        pytest.skip(f"the release of {commit} is not in the history of this checkout: {taken.stderr.strip()}")
    with tarfile.open(archive) as files:
        extract(files, path)
    return Release(path)


@pytest.fixture
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of an empty database."""
    with mesh_storage_databases.fresh(with_schema=False) as made:
        yield made
