"""Extract the previous release from Git history, and the samples of stored data from their archives."""

from __future__ import annotations

import subprocess
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PREVIOUS_VERSION = "0.10.5"
PREVIOUS_COMMIT = "2f91fdc"
PREVIOUS_HEAD = "0039"
"""The head revision of the previous release."""


class MissingCommitError(Exception):
    """A commit cannot be read from Git history."""


def _extract(archive: bytes, directory: Path, *options: str) -> None:
    """Extract a tar archive. `tarfile` has no safe filter in Python 3.11.2, which Debian 12 has."""
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xf", "-", "--no-same-owner", *options], input=archive, cwd=directory, check=True)


def extract_backup(sample: Path, directory: Path) -> Path:
    """Extract the backup of a sample in tests/stored, and return its path."""
    _extract((sample / "backup.tar.gz").read_bytes(), directory, "-z")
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
    _extract(git.stdout, directory, "--exclude=mesh_storage/alembic")  # Only an editable install needs this link.
