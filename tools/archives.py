"""Extract tar archives safely on every supported Python.

The `filter` argument of `TarFile.extractall` needs Python 3.11.4, and Debian 12 has Python 3.11.2.
"""

from __future__ import annotations

import shutil
import stat
import tarfile
from pathlib import Path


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
        source = archive.extractfile(member) if member.isfile() else None
        if source is None:
            raise tarfile.TarError(f"archive member {member.name!r} is not a regular file or a directory")
        target.parent.mkdir(parents=True, exist_ok=True)
        with source, target.open("wb") as file:
            shutil.copyfileobj(source, file)
        if member.mode & stat.S_IXUSR:
            target.chmod(target.stat().st_mode | stat.S_IXUSR)
