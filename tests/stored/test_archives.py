"""Extraction of tar archives without the `filter` argument, which Python 3.11.2 does not have."""

from __future__ import annotations

import io
import stat
import tarfile
from pathlib import Path

import pytest

from tests.support.processes import ROOT
from tools.archives import extract


def extract_member(directory: Path, name: str, kind: bytes = tarfile.REGTYPE, mode: int = 0o644) -> None:
    member = tarfile.TarInfo(name)
    member.type, member.mode, member.linkname = kind, mode, "target"
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.addfile(member, io.BytesIO())
    with tarfile.open(fileobj=io.BytesIO(buffer.getvalue())) as archive:
        extract(archive, directory)


def test_extract_keeps_the_executable_bit_and_drops_setuid(tmp_path: Path) -> None:
    extract_member(tmp_path, "bin/run", mode=0o4755)
    assert (tmp_path / "bin/run").stat().st_mode & (stat.S_ISUID | stat.S_IXUSR) == stat.S_IXUSR


@pytest.mark.parametrize("name", ["../outside", "a/../../outside", "{tmp_path}/outside"])
def test_extract_rejects_paths_outside_the_directory(tmp_path: Path, name: str) -> None:
    with pytest.raises(tarfile.TarError, match="would be extracted outside"):
        extract_member(tmp_path / "inside", name.format(tmp_path=tmp_path))
    assert not (tmp_path / "outside").exists()


@pytest.mark.parametrize("kind", [tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.FIFOTYPE])
def test_extract_rejects_links_and_special_files(tmp_path: Path, kind: bytes) -> None:
    with pytest.raises(tarfile.TarError, match="not a regular file"):
        extract_member(tmp_path, "member", kind)


def test_no_source_file_extracts_archives_directly() -> None:
    folders = ("mesh_storage", "alembic", "tests", "tools", "benchmarks", "examples")
    sources = [path for folder in folders for path in (ROOT / folder).rglob("*.py") if path.name != Path(__file__).name]
    assert [
        path for path in sources if any(call in path.read_text() for call in (".extractall(", "unpack_archive("))
    ] == []
