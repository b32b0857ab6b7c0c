"""Tests for the three results of verification: valid, corrupt, or not verifiable on this machine."""

import logging
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from mesh_storage import (
    InvalidInputError,
    Manifest,
    MeshStorage,
    MeshStorageError,
    Node,
    Settings,
    UnavailableError,
    backup,
)
from mesh_storage._postgres.connect.target import Server
from mesh_storage.backup import Progress, verifying
from mesh_storage.cli import Exit, main
from tests.backup.helpers import Saved, contents, run, server_of


@pytest.fixture
def of_debian(saved_on: Callable[[str], Saved]) -> Iterator[Server]:
    """Yield a database on a server with features that the bundled server does not have: lz4, ICU and extensions."""
    with saved_on("15").copies.fresh() as url:
        yield server_of(url)


def test_verify_passes_despite_server_specific_features_in_source_database(of_debian: Server, tmp_path: Path) -> None:
    """Verification needs no compression method, tablespace, role or unused extension.

    Storage parameters are included in the backup and preserved.
    """
    run(
        of_debian,
        "ALTER TABLE mesh_messages ALTER content SET COMPRESSION lz4",
        "ALTER TABLE nodes ALTER status SET COMPRESSION pglz",
        "CREATE EXTENSION pgcrypto",
        "SET allow_in_place_tablespaces = on",
        "CREATE TABLESPACE theirs LOCATION ''",
        "ALTER TABLE mesh_messages SET TABLESPACE theirs",
        "CREATE ROLE theirs; ALTER TABLE mesh_state OWNER TO theirs; GRANT SELECT ON nodes TO theirs",
        "CREATE POLICY theirs ON nodes TO theirs",
        "CREATE FUNCTION theirs() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$",
        "CREATE TRIGGER theirs BEFORE INSERT ON mesh_state FOR EACH ROW EXECUTE FUNCTION theirs()",
        "CREATE TABLE theirs (name text PRIMARY KEY); INSERT INTO theirs SELECT DISTINCT status FROM nodes",
        "ALTER TABLE nodes ADD CONSTRAINT theirs FOREIGN KEY (status) REFERENCES theirs",
        "ALTER TABLE mesh_state ALTER key SET (n_distinct = -0.5), SET (fillfactor = 70, toast.autovacuum_enabled = 0)",
        'CREATE INDEX "it\'s; WITH (none=1)" ON mesh_state USING brin (updated_at) WITH (pages_per_range = 8)',
        "COMMENT ON COLUMN mesh_state.key IS 'a\nWITH (none=1)'",
    )
    try:
        backup.backup(of_debian, tmp_path / "backup", verify=True)
        before = contents(of_debian)
        backup.restore(of_debian, tmp_path / "backup", overwrite_all=True)
        assert contents(of_debian) == before
    finally:
        run(
            of_debian,
            "ALTER TABLE mesh_messages SET TABLESPACE pg_default",
            "DROP TABLESPACE theirs",
            "DROP POLICY theirs ON nodes",
            "REASSIGN OWNED BY theirs TO CURRENT_USER; DROP OWNED BY theirs; DROP ROLE theirs",
        )


LACKING = {
    "an extension": "CREATE EXTENSION pg_trgm; CREATE INDEX theirs ON nodes USING gin (node_name gin_trgm_ops)",
    "a type": "CREATE EXTENSION citext; ALTER TABLE nodes ADD COLUMN theirs citext",
    "a collation": 'CREATE INDEX theirs ON nodes (node_name COLLATE "de-x-icu")',
}  # fmt: skip


@pytest.mark.parametrize("what", LACKING)
@pytest.mark.usefixtures("bundled_server")
def test_verify_reports_dependency_missing_from_temporary_server(
    of_debian: Server, tmp_path: Path, capsys: pytest.CaptureFixture[str], what: str
) -> None:
    """The backup can still be restored on a server that has the dependency."""
    run(of_debian, LACKING[what])
    before = contents(of_debian)
    backup.backup(of_debian, tmp_path / "backup")
    assert main(["verify", str(tmp_path / "backup")]) == Exit.CONFIGURATION == 5
    assert re.search("could not be verified here, .*: this server lacks", capsys.readouterr().err)
    backup.restore(of_debian, tmp_path / "backup", overwrite=True)
    assert contents(of_debian) == before
    run(of_debian, "DROP TABLE mesh, nodes, routes, mesh_state")
    backup.restore(of_debian, tmp_path / "backup", overwrite=True)
    assert contents(of_debian) == before


def test_backup_that_cannot_be_verified_is_kept_with_unverified_suffix(
    storage: MeshStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise UnavailableError("no room")

    monkeypatch.setattr(verifying, "open_server", fail)
    for name in ("backup.unverified", "backup.unverified-2"):
        with pytest.raises(UnavailableError, match=rf"could not be verified here, .*no room.* kept at .*{name}'"):
            storage.backup(tmp_path / "backup", verify=True)
    assert {path.name for path in tmp_path.iterdir()} == {"backup.unverified", "backup.unverified-2"}
    assert storage.restore(tmp_path / "backup.unverified", overwrite=True).rows["mesh_messages"] == 51


def test_damaged_backup_is_kept_under_another_name(storage: MeshStorage, tmp_path: Path) -> None:
    def harm(progress: Progress) -> None:
        if progress.step == "sum" and progress.done == progress.total:
            next(tmp_path.rglob("toc.dat")).write_bytes(b"")

    with pytest.raises(InvalidInputError, match=r"is damaged.*toc\.dat' was truncated or altered.*backup\.failed"):
        storage.backup(tmp_path / "backup", verify=True, progress=harm)
    assert [path.name for path in tmp_path.iterdir()] == ["backup.failed"]


@pytest.mark.timing
def test_verify_command_ignores_connection_settings(
    saved: Saved, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("URL", "REPLICA_URL"):
        monkeypatch.setenv(f"MESH_STORAGE_{name}", "postgresql://127.0.0.1:1/none")
    monkeypatch.setenv("MESH_STORAGE_TRANSACTION_POOLING", "true")
    (Path.cwd() / ".env").write_text("MESH_STORAGE_STATEMENT_TIMEOUT=0.001\nMESH_STORAGE_POOL_SIZE=many\n")
    assert main(["verify", str(saved.path), "--jobs", "1"]) == Exit.OK
    assert capsys.readouterr().out.startswith("verified: ")


@pytest.mark.heavy
def test_backup_error_names_row_too_large_to_dump(server: Server, tmp_path: Path) -> None:
    """A value can be almost 1 GB, but bytea doubles in size when it is dumped as text."""
    run(
        server,
        "SET statement_timeout = 0",
        "ALTER TABLE mesh_state DROP CONSTRAINT IF EXISTS mesh_state_value_check",
        f"INSERT INTO mesh_state (key, value) VALUES ('the key', convert_to(repeat('0', {1 << 29}), 'UTF8'))",
    )
    with pytest.raises(InvalidInputError) as error:
        backup.backup(server, tmp_path / "backup")
    assert "mesh_state with the key the key" in str(error.value)
    assert list(tmp_path.iterdir()) == []


def test_verify_requests_double_backup_size_and_logs_no_restore_event(
    storage: MeshStorage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    asked: list[int] = []
    real = verifying.open_server

    def note(settings: Settings, *, space: int, major: int) -> Server:
        asked.append(space)
        return real(settings, space=space, major=major)

    monkeypatch.setattr(verifying, "open_server", note)
    caplog.set_level(logging.INFO, "mesh_storage")
    made = storage.backup(tmp_path / "backup", verify=True)
    assert asked == [2 * made.size]
    events = [vars(record).get("event") for record in caplog.records]
    assert "backup" in events
    assert "restore" not in events


def test_metadata_of_file_managers_is_ignored(backup_copy):
    expected = Manifest.read(backup_copy)
    for name in (".DS_Store", "dump/._toc.dat", "dump/@eaDir/toc.dat@SynoEAStream", "Thumbs.db", "dump/Desktop.ini"):
        (backup_copy / name).parent.mkdir(exist_ok=True)
        (backup_copy / name).write_bytes(b"metadata")
    assert backup.verify(backup_copy) == expected


def test_failed_verification_keeps_the_dump_of_a_damaged_database(storage, raw, tmp_path):
    raw.execute("SET session_replication_role = replica")  # This skips the foreign key.
    storage.nodes.add(Node(name="damaged", ip_address="10.0.0.1"))
    raw.execute("UPDATE nodes SET mesh_id = 'missing'")
    with pytest.raises(MeshStorageError, match=r"is not restorable.*nodes_mesh_id_fkey.*backup\.failed"):
        storage.backup(tmp_path / "backup", verify=True)
    assert Manifest.read(tmp_path / "backup.failed").rows["nodes"] >= 1
