"""Fixtures that extract the previous release from Git history and run it with the installed dependencies."""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from mesh_storage import schema
from mesh_storage.testing import Databases
from tests.support.processes import ROOT
from tools.archives import PREVIOUS_COMMIT, PREVIOUS_HEAD, PREVIOUS_VERSION, MissingCommitError, extract_commit

PROGRAMS = Path(__file__).parent / "programs"
_HEADS = {PREVIOUS_COMMIT: PREVIOUS_HEAD, "4ff1cbd": "0041"}
"""The head revisions of the previous release, and of the last release with an earlier head."""
OLDER_COMMIT, OLDER_HEAD = next((commit, head) for commit, head in _HEADS.items() if head < schema.head())
"""The newest release whose database needs a migration."""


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
            try:
                said, _ = process.communicate()  # The test's own timeout ends a process that hangs.
            finally:
                process.kill()
        return process.returncode, said


@pytest.fixture(
    scope="session", params=[pytest.param(PREVIOUS_VERSION, marks=pytest.mark.guarantee(name="previous release"))]
)
def release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Return a checkout of the previous release."""
    return taken(PREVIOUS_COMMIT, tmp_path_factory.mktemp("release"))


@pytest.fixture(
    scope="session", params=[pytest.param(OLDER_HEAD, marks=pytest.mark.guarantee(name="previous release"))]
)
def older_release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """Return a checkout of the newest release whose head, `OLDER_HEAD`, precedes that of this checkout.

    The previous release may have the same head, and a test of an upgrade or a downgrade would then migrate nothing.
    """
    return taken(OLDER_COMMIT, tmp_path_factory.mktemp("release"))


def taken(commit: str, path: Path) -> Release:
    """Extract a release from Git history into an empty directory."""
    try:
        extract_commit(commit, path)
    except MissingCommitError as error:
        # Hosted CI makes shallow clones by default, where skipping would silently disable these tests.
        stop = pytest.fail if os.environ.get("CI") else pytest.skip
        stop(str(error))
    return Release(path)


@pytest.fixture
def url(mesh_storage_databases: Databases) -> Iterator[str]:
    """Yield the URL of an empty database."""
    with mesh_storage_databases.fresh(with_schema=False) as made:
        yield made
