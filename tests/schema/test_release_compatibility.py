"""Tests for compatible and incompatible schemas of a newer release, and for downgrades."""

from datetime import timedelta
from pathlib import Path

import psycopg
import pytest

from mesh_storage import (
    ConflictError,
    InvalidInputError,
    Mesh,
    MeshStorage,
    Message,
    SchemaMismatchError,
    backup,
    schema,
)
from mesh_storage.models import table_names
from mesh_storage.testing import Databases, NodeFactory
from tests.schema.legacy import list_later_columns
from tests.support.schema_helpers import execute, rows, run_alembic, server

LATER, LATEST = "9998", "9999"
BEFORE = "0014"
"""The head revision of an earlier release."""


def let_it_be(url: str, revision: str, oldest_release: str) -> None:
    """Make a database look as if a newer release had upgraded it."""
    execute(
        url,
        f"UPDATE mesh_revision SET version_num = '{revision}'",
        f"UPDATE mesh_alembic_version SET version_num = '{oldest_release}'",
    )


@pytest.fixture
def later_url(mesh_storage_url: str) -> str:
    """Return the URL of a database with a newer schema that is compatible with this release."""
    let_it_be(mesh_storage_url, LATEST, schema.head())
    return mesh_storage_url


@pytest.mark.heavy
def test_open_accepts_compatible_schema_from_newer_release(later_url: str) -> None:
    with MeshStorage.open(later_url) as storage:
        health = storage.health()
        assert (health.ok, health.revision, health.oldest_release) == (True, LATEST, schema.head())
        with storage.begin() as uow:
            uow.state.put("key", b"value")
    schema.upgrade(later_url)
    run_alembic(later_url, "upgrade", "head")
    assert rows(later_url, "SELECT version_num FROM mesh_revision") == [(LATEST,)]


@pytest.mark.heavy
def test_downgrade_repair_and_grants_reject_newer_schema(later_url: str) -> None:
    for change in (
        lambda: schema.downgrade(BEFORE, later_url),
        lambda: schema.repair(later_url),
        lambda: schema.grants(later_url, service="postgres"),
    ):
        with pytest.raises(SchemaMismatchError, match=r"too new.*use a newer"):
            change()
    assert "too new" in run_alembic(later_url, "downgrade", BEFORE, fails=True)
    assert rows(later_url, "SELECT version_num FROM mesh_revision") == [(LATEST,)]


def test_incompatible_newer_schema_error_names_required_release(mesh_storage_url: str) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        let_it_be(mesh_storage_url, LATEST, LATER)
        assert not storage.health().ok
    for call in (MeshStorage.open, schema.upgrade):
        with pytest.raises(SchemaMismatchError, match=f"at revision {LATEST}.*newer mesh_storage, at {LATER} or later"):
            call(mesh_storage_url)


def test_backup_of_newer_schema_is_restorable_by_current_release(
    later_url: str, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    with MeshStorage.open(later_url) as storage, storage.begin() as uow:
        uow.state.put("key", b"value")
    assert backup.backup(server(later_url), tmp_path / "backup").revision == schema.head()
    with mesh_storage_databases.fresh(with_schema=False) as url:
        backup.restore(server(url), tmp_path / "backup")
        with MeshStorage.open(url) as storage, storage.unit_of_work() as uow:
            assert uow.state.get("key").value == b"value"


def test_backup_of_newer_schema_includes_unknown_library_tables(
    later_url: str, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    execute(
        later_url,
        "CREATE TABLE mesh_later (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, node_id text REFERENCES nodes)",
        "INSERT INTO mesh_later DEFAULT VALUES",
        "CREATE TABLE meshes_of_others (id int)",
    )
    manifest = backup.backup(server(later_url), tmp_path / "backup", tables=[])
    assert manifest.rows.keys() - {*table_names.TABLES} == {"mesh_later"}
    with mesh_storage_databases.fresh(with_schema=False) as url:
        for overwrite in (False, True):
            backup.restore(server(url), tmp_path / "backup", overwrite_all=overwrite)
            execute(url, "INSERT INTO mesh_later DEFAULT VALUES")
            assert rows(url, "SELECT min(id), count(*) FROM mesh_later") == [(1, 2)]
        with MeshStorage.open(url) as storage:
            assert storage.health().ok
        with pytest.raises(ConflictError, match=r"public\.mesh_later"):  # The table may be the application's.
            backup.restore(server(url), tmp_path / "backup", overwrite=True)


@pytest.mark.parametrize(
    "statements",
    [
        "CREATE TYPE phase AS ENUM ('new'); CREATE TABLE mesh_later (phase phase)",
        "CREATE SEQUENCE numbers; CREATE TABLE mesh_later (id bigint DEFAULT nextval('numbers'))",
        "CREATE TABLE mesh_later (id int) PARTITION BY HASH (id)",
    ],
    ids=["type", "sequence", "partitioned"],
)
def test_backup_includes_what_a_newer_library_table_needs(later_url: str, tmp_path: Path, statements: str) -> None:
    execute(later_url, statements)
    assert "mesh_later" in backup.backup(server(later_url), tmp_path / "backup", verify=True).rows


@pytest.mark.heavy
def test_offline_upgrade_copies_version_table_grants_to_revision_table(url: str) -> None:
    schema.upgrade(url, BEFORE)
    execute(url, "DROP TABLE mesh_revision", "GRANT SELECT ON mesh_alembic_version TO PUBLIC")
    with psycopg.connect(url, autocommit=True) as connection:
        # Revision 0020 cannot run in a transaction.
        connection.execute(run_alembic(url, "upgrade", f"{BEFORE}:0018", "--sql").encode())
    granted = "FROM pg_class, aclexplode(relacl) WHERE relname = 'mesh_revision' AND grantee = 0"
    assert rows(url, f"SELECT privilege_type {granted}") == [("SELECT",)]
    schema.upgrade(url)
    with MeshStorage.open(url) as storage:
        assert storage.health().revision == schema.head()


# Downgrades


def fill(url: str) -> None:
    """Store one row of each kind, including kinds that revision 0012 cannot store."""
    with MeshStorage.open(url) as storage, storage.begin() as uow:
        node, other = NodeFactory.create(uow=uow), NodeFactory.create(uow=uow)
        uow.messages.send(Message(id="queued", from_node=node.id, to_node=other.id, content=b"content"))
        uow.state.put("leased", b"value", ttl=timedelta(hours=1))
        uow.consensus_log.append(1, 1, {"entry": 1})
        uow.routing_table.put("destination", {"next": node.id})
        uow.runtime_config.put("key", 1)
        uow.node_states.put(node.id, {"status": "active"})


def contents(url: str) -> dict[str, list[tuple[object, ...]]]:
    return {
        table: rows(
            url,
            f"SELECT to_jsonb(t) - {list_later_columns(table, 'mesh_public_key', 'mesh_join_key_hash')} "
            f"FROM {table} AS t ORDER BY 1",
        )
        for table, since in table_names.SINCE.items()
        if since <= "0006"
    }


@pytest.mark.heavy
def test_downgrade_reports_data_loss_before_changing_anything(mesh_storage_url: str) -> None:
    fill(mesh_storage_url)
    before = contents(mesh_storage_url)
    schema.downgrade(BEFORE, mesh_storage_url)  # This revision can store all the data.
    for revision, words in (
        ("0012", r"cannot store open deliveries \(1\); nothing was changed"),
        ("0009", r"open deliveries \(1\), expiry times of entries in mesh_state \(1\);"),
        ("base", r"rows of nodes \(2\)"),
    ):
        with pytest.raises(ConflictError, match=words):
            schema.downgrade(revision, mesh_storage_url)
    assert rows(mesh_storage_url, "SELECT version_num FROM mesh_alembic_version") == [(BEFORE,)]
    schema.downgrade("0009", mesh_storage_url, discard=True)
    assert contents(mesh_storage_url) == before
    schema.upgrade(mesh_storage_url)
    assert contents(mesh_storage_url) == before


def test_downgrade_reports_the_data_of_the_current_revision(storage, mesh_storage_url):
    storage.nodes.add(NodeFactory.build(labels={"site": "ams"}))
    schema.downgrade("0033", mesh_storage_url)  # This revision added the labels.
    with pytest.raises(ConflictError, match=r"label sets of nodes \(1\)"):
        schema.downgrade("0032", mesh_storage_url)


def test_downgrade_reports_the_memberships_of_nodes(storage, mesh_storage_url):
    storage.nodes.add(NodeFactory.build(mesh_id=storage.meshes.add(Mesh(name="office")).id))
    with pytest.raises(ConflictError, match=r"memberships of nodes in meshes \(1\)"):
        schema.downgrade("0024", mesh_storage_url)


def test_downgrade_keeps_a_join_key_of_a_mesh_without_a_public_key(storage, mesh_storage_url):
    mesh = storage.meshes.add(Mesh(name="office", allow_join=True))
    storage.meshes.set_join_key(mesh.id, "correct horse")
    with pytest.raises(ConflictError, match=r"keys of meshes \(1\)"):
        schema.downgrade("0001", mesh_storage_url)
    assert not storage.meshes.admits(mesh.id, "a guess")


def test_downgrade_rejects_unknown_or_later_target_revision(mesh_storage_url: str) -> None:
    schema.downgrade(BEFORE, mesh_storage_url)
    with pytest.raises(SchemaMismatchError, match=r"out of date.*mesh-storage upgrade"):
        MeshStorage.open(mesh_storage_url)
    for revision in ("0015", "4711", "-1", ""):
        with pytest.raises(InvalidInputError) as refused:
            schema.downgrade(revision, mesh_storage_url)
        assert refused.value.field == "revision"
    schema.downgrade("base", mesh_storage_url)
    with pytest.raises(SchemaMismatchError, match="no mesh_storage schema"):
        schema.downgrade("base", mesh_storage_url)
