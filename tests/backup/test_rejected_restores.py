"""Tests that a restore that cannot complete changes nothing, and that its error names objects but no row data."""

from collections.abc import Callable
from pathlib import Path

import pytest

from mesh_storage import backup, errors
from mesh_storage._postgres.connect.target import Server
from mesh_storage.backup.manifest import Manifest
from tests.backup.helpers import Saved, contents, definition, downgrade, rewrite, run, server_of


def check_refused(
    server: Server, path: Path, error: type[errors.MeshStorageError], words: str
) -> errors.MeshStorageError:
    before = definition(server), contents(server)
    with pytest.raises(error, match=words) as refused:
        backup.restore(server, path, overwrite=True)
    assert "Key (" not in str(refused.value), "as PostgreSQL shows stored values"
    assert (definition(server), contents(server)) == before
    return refused.value


PARTITIONED = """
    DROP TABLE mesh_state;
    CREATE TABLE mesh_state (key varchar(255) NOT NULL, value bytea NOT NULL) PARTITION BY LIST (key);
    CREATE TABLE mesh_state_1 PARTITION OF mesh_state DEFAULT
"""
DOES_NOT_FIT = {
    "a check": ("ALTER TABLE mesh_state ADD CONSTRAINT theirs CHECK (key = 'later')", "theirs"),
    "a column that must be given": ("ALTER TABLE mesh_state ADD COLUMN theirs int NOT NULL", "theirs"),
    "a unique index": ("CREATE UNIQUE INDEX theirs ON mesh_messages ((1))", "theirs"),
    "an exclusion": ("ALTER TABLE mesh_messages ADD CONSTRAINT theirs EXCLUDE ((1) WITH =)", "theirs"),
    "another type": ("ALTER TABLE mesh_messages ALTER from_node TYPE int USING 1", r"public\.mesh_messages"),
    "a shorter column": ("ALTER TABLE mesh ALTER mesh_name TYPE varchar(1)", r"public\.mesh "),
    "a column that is gone": ("ALTER TABLE mesh_messages DROP COLUMN created_at", r"mesh_messages\.created_at"),
    "a table that is gone": (
        "DROP TABLE mesh_state; UPDATE mesh_alembic_version SET version_num = '0008'",
        "at revision 0008, but not mesh_state",
    ),
}


@pytest.mark.parametrize("what", DOES_NOT_FIT)
def test_restore_rejects_tables_incompatible_with_backup_rows(server: Server, saved: Saved, what: str) -> None:
    statement, words = DOES_NOT_FIT[what]
    run(server, "DELETE FROM mesh; DELETE FROM mesh_state; DELETE FROM mesh_messages", statement)
    check_refused(server, saved.path, errors.ConflictError, f"{words}.*nothing was changed")


@pytest.mark.parametrize(
    ("statement", "words"),
    [(PARTITIONED, "mesh_state.*partitioned"), ("UPDATE mesh_alembic_version SET version_num = '9999'", "9999")],
)
def test_backup_and_restore_reject_partitioned_table_or_unknown_revision(
    server: Server, saved: Saved, tmp_path: Path, statement: str, words: str
) -> None:
    run(server, statement)
    check_refused(server, saved.path, errors.SchemaMismatchError, words)
    with pytest.raises(errors.SchemaMismatchError, match=words):
        backup.backup(server, tmp_path / "backup")
    assert list(tmp_path.iterdir()) == []


def test_backup_fails_when_unlisted_table_inherits_from_library_table(server: Server, tmp_path: Path) -> None:
    run(server, "CREATE TABLE theirs () INHERITS (mesh_state); INSERT INTO theirs VALUES ('k', 'v')")
    with pytest.raises(errors.ConflictError, match=r"public\.theirs"):
        backup.backup(server, tmp_path / "backup", tables=[])


def test_restore_rejects_rows_that_reference_missing_application_rows(server: Server, saved: Saved) -> None:
    run(
        server,
        "TRUNCATE nodes CASCADE; CREATE TABLE theirs (name text PRIMARY KEY)",
        "ALTER TABLE nodes ADD CONSTRAINT theirs_fk FOREIGN KEY (status) REFERENCES theirs",
    )
    assert check_refused(server, saved.path, errors.MissingReferenceError, "theirs").constraint == "theirs_fk"


def test_restore_fails_when_application_rows_reference_rows_missing_from_backup(server: Server, saved: Saved) -> None:
    run(
        server,
        "CREATE TABLE theirs (id text CONSTRAINT theirs_fk REFERENCES mesh_messages (id))",
        'CREATE SCHEMA more; CREATE TABLE more."Theirs" (k text CONSTRAINT "of more" REFERENCES mesh_state)',
        "INSERT INTO theirs VALUES ('later')",
        "INSERT INTO more.\"Theirs\" VALUES ('later')",
    )
    error = check_refused(server, saved.path, errors.MissingReferenceError, "nothing was changed")
    assert "theirs_fk of public.theirs" in str(error)
    assert '"of more" of more."Theirs"' in str(error)
    assert "later" not in str(error).removesuffix(" later")
    assert error.constraint in {"theirs_fk", "of more"}
    assert error.sqlstate == "23503"


def test_restore_rejects_unrelated_table_with_library_table_name(bare: Server, saved: Saved) -> None:
    run(bare, "CREATE TABLE nodes (id int)")
    check_refused(bare, saved.path, errors.ConflictError, "nodes exist at revision none")


@pytest.fixture(scope="module")
def oldest(saved: Saved, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("old") / "backup"
    with saved.copies.fresh() as url:
        downgrade(server_of(url), "0001")
        backup.backup(server_of(url), path)
    return path


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("GRANT SELECT ON mesh_consensus_log_stale TO PUBLIC", "mesh_consensus_log_stale"),
        ("GRANT SELECT (mesh_public_key) ON mesh TO PUBLIC", r"mesh\.mesh_public_key"),
        ("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO PUBLIC", "log_stale, which default privileges"),
        ("CREATE VIEW theirs AS SELECT mesh_public_key FROM mesh", "theirs"),
    ],
)
def test_restore_of_older_revision_refuses_to_drop_grants_or_views(
    server: Server, oldest: Path, statement: str, name: str
) -> None:
    run(server, statement)
    check_refused(server, oldest, errors.ConflictError, name)


BROKEN: dict[str, tuple[Callable[[Path], object], type[errors.MeshStorageError], str]] = {
    "a harmed file": (lambda path: (path / "dump" / "toc.dat").write_bytes(b""), errors.InvalidInputError, "altered"),
    "another number of rows": (
        lambda path: rewrite(path, rows=Manifest.read(path).rows | {"mesh_state": 77}),
        errors.InvalidInputError,
        "does not match its manifest; nothing was restored",
    ),
    "a newer schema": (lambda path: rewrite(path, revision="9999"), errors.SchemaMismatchError, "newer mesh_storage"),
}


@pytest.mark.parametrize("what", BROKEN)
def test_restore_and_verify_reject_corrupt_or_newer_backup(server: Server, backup_copy: Path, what: str) -> None:
    change, error, words = BROKEN[what]
    change(backup_copy)
    check_refused(server, backup_copy, error, words)
    with pytest.raises(error, match=words) as refused:
        backup.verify(backup_copy)
    assert ("could not be verified here" in str(refused.value)) == (what == "a newer schema"), "which is not broken"


@pytest.mark.heavy
def test_restore_rejects_backup_whose_manifest_has_wrong_revision(server: Server, tmp_path: Path) -> None:
    downgrade(server, "0011")
    backup.backup(server, tmp_path / "backup")
    rewrite(tmp_path / "backup", revision="0010")  # Revision 0010 has the same columns as 0011.
    check_refused(server, tmp_path / "backup", errors.InvalidInputError, "nothing was restored")


def test_restore_rejects_read_only_server(server: Server, saved: Saved) -> None:
    standby = Server({**server.connect, "options": "-c default_transaction_read_only=on"})
    check_refused(standby, saved.path, errors.UnavailableError, "read-only: it is a standby")


def test_restore_rejects_backup_without_version_table(server: Server, backup_copy: Path) -> None:
    rows = dict(Manifest.read(backup_copy).rows)
    del rows["mesh_alembic_version"]
    rewrite(backup_copy, rows=rows)
    check_refused(server, backup_copy, errors.InvalidInputError, "lacks the tables mesh_alembic_version")


@pytest.mark.heavy
def test_restore_names_foreign_key_whose_unique_key_is_migrated_away(server: Server, saved: Saved) -> None:
    downgrade(server, "0009")
    run(server, "CREATE TABLE alerts (node text CONSTRAINT by_name REFERENCES nodes (node_name))")
    check_refused(server, saved.path, errors.ConflictError, "by_name.* refers to a column or key that does not exist")
