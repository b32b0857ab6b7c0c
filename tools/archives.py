"""Extract tar archives and earlier releases safely on every supported Python.

The `filter` argument of `TarFile.extractall` needs Python 3.11.4, and Debian 12 has Python 3.11.2.
"""

from __future__ import annotations

import shutil
import stat
import subprocess
import tarfile
from io import BytesIO
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RELEASES = {
    "0.1.0": ("8f5c98c", "0028"),
    "0.2.0": ("0b23817", "0030"),
    "0.3.0": ("3ab972c", "0034"),
    "0.4.0": ("342bead", "0036"),
    "0.5.0": ("e4b8936", "0038"),
    "0.6.0": ("f8326d7", "0038"),
    "0.7.0": ("cf473bc", "0039"),
    "0.8.0": ("a89e51b", "0039"),
    "0.9.0": ("3dd2d8a", "0039"),
    "0.10.0": ("eea0f14", "0039"),
    "0.10.1": ("e40c496", "0039"),
    "0.10.2": ("43cbcfb", "0039"),
    "0.10.3": ("e39b43b", "0039"),
    "0.10.4": ("86328e8", "0039"),
    "0.10.5": ("2f91fdc", "0039"),
}
"""The commit and head revision of each earlier release, oldest first."""


class MissingCommitError(Exception):
    """A commit cannot be read from Git history."""


def extract(archive: tarfile.TarFile, directory: Path) -> None:
    """Extract regular files and directories, ignoring stored owners and all mode bits except the executable bit.

    Raises:
        tarfile.TarError: A member is a link or a special file, or its path is outside `directory`.
    """
    root = directory.resolve()
    for member in archive:
        target = (root / member.name).resolve()
        if not target.is_relative_to(root):
            raise tarfile.TarError(f"archive member {member.name!r} would be extracted outside {root}")
        if member.isdir():
            target.mkdir(parents=True, exist_ok=True)
            continue
        if member.issym() and member.name == "mesh_storage/alembic":  # Only an editable install needs this link.
            continue
        source = archive.extractfile(member) if member.isfile() else None
        if source is None:
            raise tarfile.TarError(f"archive member {member.name!r} is not a regular file or a directory")
        target.parent.mkdir(parents=True, exist_ok=True)
        with source, target.open("wb") as file:
            shutil.copyfileobj(source, file)
        if member.mode & stat.S_IXUSR:
            target.chmod(target.stat().st_mode | stat.S_IXUSR)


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
    with tarfile.open(fileobj=BytesIO(git.stdout)) as archive:
        extract(archive, directory)
