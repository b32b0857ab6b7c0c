"""Tests for backup paths that already exist, are not writable or are on a full disk."""

import os
import pwd
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from mesh_storage import AlreadyExistsError, InvalidInputError, MeshStorage, UnavailableError, backup, schema
from mesh_storage.backup import client_tools
from mesh_storage.backup.manifest import Manifest
from tests.backup.helpers import Saved

IN_THE_WAY: dict[str, Callable[[Path], object]] = {
    "a file": lambda path: path.write_text("precious"),
    "an empty directory": Path.mkdir,
    "a dangling link": lambda path: path.symlink_to("nowhere"),
}


@pytest.mark.parametrize("what", IN_THE_WAY)
def test_backup_never_overwrites_existing_path(storage: MeshStorage, tmp_path: Path, what: str) -> None:
    IN_THE_WAY[what](tmp_path / "backup")
    before = (tmp_path / "backup").lstat()
    with pytest.raises(AlreadyExistsError, match=r"never replaces.*choose a new path"):
        storage.backup(tmp_path / "backup")
    assert [path.lstat() for path in tmp_path.iterdir()] == [before]


def test_backup_does_not_overwrite_path_created_while_it_runs(storage: MeshStorage, tmp_path: Path) -> None:
    def write(_: backup.Progress) -> None:
        (tmp_path / "backup").write_text("precious")

    with pytest.raises(AlreadyExistsError):
        storage.backup(tmp_path / "backup", progress=write)
    assert (tmp_path / "backup").read_text() == "precious"
    assert Manifest.read(tmp_path / "backup.unverified").rows


def test_backup_rejects_invalid_destination_path(storage: MeshStorage, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for path in (tmp_path / "no" / "such", tmp_path / "file" / "backup", tmp_path / ("x" * 300)):
        with pytest.raises(InvalidInputError) as error:
            storage.backup(path)
        assert error.value.field == "path"
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def in_child(url: str, path: Path, work: str, prelude: str = "") -> str:
    """Call a storage method in a subprocess, and return the class, message and `retryable` flag of its error."""
    script = f"""
import resource, sys
from pathlib import Path
from mesh_storage import MeshStorage, MeshStorageError, backup  # Loaded before the process gives its rights away.
from mesh_storage.backup.manifest import Manifest
with MeshStorage.open(sys.argv[1]) as storage:
    {prelude}
    try:
        storage.{work}(Path(sys.argv[2]))
    except MeshStorageError as error:
        print(type(error).__name__, error, error.retryable)
"""
    done = subprocess.run([sys.executable, "-c", script, url, str(path)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


USER = pwd.getpwnam("nobody").pw_uid if os.geteuid() == 0 else os.geteuid()
AS_USER = f"import os; os.seteuid({USER})"
"""Code that switches the process to a non-root user, so that file permissions are enforced."""


@pytest.mark.heavy
def test_backup_and_restore_report_permission_denied(
    mesh_storage_url: str, tmp_path: Path, storage: MeshStorage
) -> None:
    directory = tmp_path / "locked"
    directory.mkdir(mode=0o500)
    words = in_child(mesh_storage_url, directory / "backup", "backup", AS_USER)
    assert words.startswith("InvalidInputError the path")
    assert "Permission denied" in words
    assert list(directory.iterdir()) == []
    directory.chmod(0o700)
    storage.backup(directory / "backup")
    (directory / "backup").chmod(0 if os.geteuid() else 0o700)
    words = in_child(mesh_storage_url, directory / "backup", "restore", AS_USER)
    (directory / "backup").chmod(0o700)
    assert words.startswith("InvalidInputError the path")
    assert "Permission denied" in words


@pytest.mark.heavy
def test_backup_succeeds_in_write_only_directory(
    saved_on: Callable[[str], Saved], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The user can create files in the directory but cannot open the directory, so it cannot be synced."""
    with tempfile.TemporaryDirectory() as name, saved_on("15").copies.fresh() as url:
        directory = Path(name)
        monkeypatch.setenv("TMPDIR", "/tmp")  # noqa: S108 - must be world-writable
        os.chown(directory, USER, -1)
        directory.chmod(0o300)
        words = in_child(url, directory / "backup", "backup", AS_USER)
        directory.chmod(0o700)
        assert words == ""
        assert backup.verify(directory / "backup").revision == schema.head()


LIMIT = "resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, resource.RLIM_INFINITY))"


@pytest.mark.heavy
def test_backup_reports_file_size_limit_and_removes_partial_files(
    mesh_storage_url: str, storage: MeshStorage, tmp_path: Path
) -> None:
    fill_with_noise(storage)
    words = in_child(mesh_storage_url, tmp_path / "backup", "backup", LIMIT)
    assert words.startswith("UnavailableError the disk is full, or a file size limit was reached")
    assert words.endswith("False\n")
    assert list(tmp_path.iterdir()) == []


def fill_with_noise(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        for number in range(20):
            uow.state.put(f"noise-{number}", os.urandom(100_000))


@pytest.fixture
def tiny_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "disk"
    disk.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", disk]
    if shutil.which("mount") is None or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("this account cannot mount a small disk")
    yield disk
    subprocess.run(["umount", disk], check=True)


def test_backup_reports_full_disk_and_removes_partial_files(storage: MeshStorage, tiny_disk: Path) -> None:
    fill_with_noise(storage)
    with pytest.raises(UnavailableError, match="disk is full") as error:
        storage.backup(tiny_disk / "backup")
    assert not error.value.retryable
    assert list(tiny_disk.iterdir()) == []


def test_backup_reports_full_disk_while_writing_manifest(
    storage: MeshStorage, tiny_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = client_tools.run

    def run_and_fill(*arguments: object, **rest: object) -> None:
        real(*arguments, **rest)
        with (tiny_disk / "filler").open("wb", buffering=0) as filler, suppress(OSError):
            while True:
                filler.write(b"x" * 4096)

    monkeypatch.setattr(client_tools, "run", run_and_fill)
    with pytest.raises(UnavailableError, match="disk is full"):
        storage.backup(tiny_disk / "backup")
    assert [path.name for path in tiny_disk.iterdir()] == ["filler"]
