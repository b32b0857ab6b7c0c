"""Fixtures that extract the previous release from Git history and run it with the installed dependencies."""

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

COMMIT, HEAD = "8f5c98c", "0028"
"""The commit and head revision of the previous release. Update this line after each release."""
PROGRAMS = Path(__file__).parent / "programs"


@dataclass(frozen=True)
class Release:
    """A source checkout of a release."""

    path: Path

    def start(self, url: str, *arguments: str | Path) -> subprocess.Popen[str]:
        """Start Python with the release on `PYTHONPATH` instead of this checkout, configured for `url`."""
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
        """Run Python with the release, and return its exit status and output."""
        with self.start(url, *arguments) as process:
            said, _ = process.communicate(timeout=120)
        return process.returncode, said


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Return the previous release."""
    return taken(COMMIT, tmp_path_factory.mktemp("release"))


def taken(commit: str, path: Path) -> Release:
    """Extract a release from Git history into an empty directory."""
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
