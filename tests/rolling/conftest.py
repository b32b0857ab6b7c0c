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

RELEASES = {"0.1.0": ("8f5c98c", "0028"), "0.2.0": ("0b23817", "0030"), "0.3.0": ("3ab972c", "0034")}
"""The commit and head revision of each earlier release, oldest first."""
COMMIT, HEAD = [*RELEASES.values()][-1]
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


@pytest.fixture(scope="session", params=RELEASES)
def version(request: pytest.FixtureRequest) -> str:
    """Return the version of each earlier release in turn."""
    return request.param


@pytest.fixture(scope="session")
def release(version: str, tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Return a checkout of the release."""
    commit, _ = RELEASES[version]
    return taken(commit, tmp_path_factory.mktemp("release"))


@pytest.fixture
def head(version: str) -> str:
    """Return the head revision of the release."""
    _, revision = RELEASES[version]
    return revision


def taken(commit: str, path: Path) -> Release:
    """Extract a release from Git history into an empty directory."""
    archive = path.with_suffix(".tar")
    taken = subprocess.run(
        ["git", "archive", f"--output={archive}", commit], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if taken.returncode:
        # Hosted CI makes shallow clones by default, where skipping would silently disable these tests.
        stop = pytest.fail if os.environ.get("CI") else pytest.skip
        stop(f"commit {commit} is not in this checkout; run git fetch --unshallow ({taken.stderr.strip()})")
    with tarfile.open(archive) as files:
        extract(files, path)
    return Release(path)


@pytest.fixture
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of an empty database."""
    with mesh_storage_databases.fresh(with_schema=False) as made:
        yield made
