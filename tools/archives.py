"""Extract the previous release from Git history, and the samples of stored data from their archives."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PREVIOUS_VERSION = "0.10.5"
PREVIOUS_COMMIT = "2f91fdc"
PREVIOUS_HEAD = "0039"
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
