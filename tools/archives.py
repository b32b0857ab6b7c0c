"""Extract the previous release from Git history, and the samples of stored data from their archives."""

import io
import subprocess
import tarfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PREVIOUS_VERSION = "0.12.0"
PREVIOUS_COMMIT = "a06e1af"
PREVIOUS_HEAD = "0044"
"""The head revision of the previous release."""


class MissingCommitError(Exception):
    """A commit cannot be read from Git history."""


def extract_backup(sample: Path, directory: Path) -> Path:
    """Extract the backup of a sample in tests/stored, and return its path."""
    with tarfile.open(sample / "backup.tar.gz") as archive:
        archive.extractall(directory, filter="data")
    return directory / "backup"


def extract_commit(commit: str, directory: Path, *paths: str) -> None:
    """Extract the given paths of a commit of this repository, or else all of its files.

    Raises:
        MissingCommitError: Git is not installed, or the checkout does not have the commit.
    """
    try:
        git = subprocess.run(["git", "archive", "--", commit, *paths], cwd=ROOT, capture_output=True, check=False)
    except FileNotFoundError:
        raise MissingCommitError(f"commit {commit} cannot be extracted without Git: install it") from None
    if git.returncode:
        raise MissingCommitError(
            f"commit {commit} is not in this checkout ({git.stderr.decode().strip()}): "
            "use a Git clone, and run git fetch --unshallow if it is shallow"
        )
    with tarfile.open(fileobj=io.BytesIO(git.stdout)) as archive:
        # Only an editable install needs this link.
        members = [member for member in archive if member.name != "mesh_storage/alembic"]
        archive.extractall(directory, members, filter="data")
    if not paths:
        _write_entry_points(directory)


def _write_entry_points(release: Path) -> None:
    """Hide the checkout's entry points behind the release's, or Alembic would look for one's plugin in the other."""
    project = tomllib.loads((release / "pyproject.toml").read_text("utf-8"))["project"]
    plugins = project.get("entry-points", {}).get("alembic.plugins", {})
    lines = ["[alembic.plugins]", *(f"{name} = {target}" for name, target in plugins.items())]
    metadata = release / "mesh_storage-0.dist-info"
    metadata.mkdir(exist_ok=True)
    (metadata / "METADATA").write_text("Name: mesh_storage\nVersion: 0\n", "utf-8")
    (metadata / "entry_points.txt").write_text("\n".join(lines), "utf-8")
