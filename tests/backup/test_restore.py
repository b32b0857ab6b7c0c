"""Tests that a restore either completes or leaves the database unchanged."""

import signal
import subprocess
import sys
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from mesh_storage import ConflictError, MeshStorage, Message, Settings, StorageTimeoutError, backup
from mesh_storage._postgres.connect.target import Server
from mesh_storage.backup import Progress, archive, verifying
from mesh_storage.schema import deploy
from tests.backup.helpers import Saved, contents, definition, downgrade, run


def test_restore_replaces_existing_rows_only_with_overwrite(storage: MeshStorage, server: Server, saved: Saved) -> None:
    before, form = contents(server), definition(server)
    with storage.begin() as uow:
        uow.nodes.count()  # Leave a pooled connection that has used the old tables.
    with pytest.raises(ConflictError, match="overwrite"):
        storage.restore(saved.path)
    assert contents(server) == before != saved.contents
    storage.restore(saved.path, overwrite=True)
    assert (contents(server), definition(server)) == (saved.contents, form)
    with storage.begin() as uow:
        assert uow.messages.find("later") is None
        uow.messages.store(Message(id="after", from_node="a", to_node="b", content=b""))


@pytest.mark.parametrize("step", ["load", "index"])
def test_interrupted_restore_leaves_database_unchanged(server: Server, bare: Server, saved: Saved, step: str) -> None:
    def stop(progress: Progress) -> None:
        if progress.step == step and progress.done > 1:
            raise KeyboardInterrupt

    for target in (server, bare):
        before = contents(target), definition(target)
        with pytest.raises(KeyboardInterrupt):
            backup.restore(target, saved.path, overwrite=True, progress=stop)
        assert (contents(target), definition(target)) == before


@pytest.mark.heavy
@pytest.mark.guarantee(name="restore")
def test_killed_restore_leaves_database_unchanged(server: Server, mesh_storage_url: str, saved: Saved) -> None:
    before = contents(server)
    script = """
        import sys, time
        from mesh_storage import MeshStorage
        def wait(progress):
            if progress.step == "index":
                print("half way", flush=True)
                time.sleep(60)
        MeshStorage.open(sys.argv[1]).restore(sys.argv[2], overwrite=True, progress=wait)
    """
    with subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(script), mesh_storage_url, str(saved.path)], stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"half way\n"
        process.send_signal(signal.SIGKILL)
    assert contents(server) == before


def test_restore_blocks_readers_while_tables_are_loading(
    storage: MeshStorage, mesh_storage_url: str, saved: Saved
) -> None:
    waited: list[str] = []

    def read(progress: Progress) -> None:
        if progress.step == "load":
            with pytest.raises(StorageTimeoutError), impatient.begin(read_only=True) as uow:
                uow.messages.count()
            waited.append(progress.step)

    with MeshStorage.open(settings=Settings(url=mesh_storage_url, lock_timeout=0.05)) as impatient:
        storage.restore(saved.path, overwrite=True, progress=read)
    assert waited


def test_restore_jobs_sets_parallel_maintenance_workers_and_memory(
    storage: MeshStorage, saved: Saved, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown: list[str] = []
    real = archive.ArchiveLoader

    def load(connection: psycopg.Connection[tuple[str]], *rest: object, **options: object) -> object:
        for name in ("max_parallel_maintenance_workers", "maintenance_work_mem"):
            row = connection.execute(f"SHOW {name}".encode()).fetchone()
            shown.append(row[0] if row else "")
        return real(connection, *rest, **options)

    monkeypatch.setattr(archive, "ArchiveLoader", load)
    storage.restore(saved.path, overwrite=True, jobs=3)
    assert shown == ["2", "192MB"]


ADOPTED = """
    SET check_function_bodies = off;
    CREATE FUNCTION generate_ulid(prefix text) RETURNS text LANGUAGE sql AS
        $$ SELECT prefix || '_' || translate(substr(md5(gen_salt('x')), 1, 26), 'abcdef', '012345') $$;
    CREATE DOMAIN ulid AS text CHECK (VALUE ~ '^[a-z]{2,10}_[0-9A-HJKMNP-TV-Z]{26}$');
    CREATE TABLE regions (region_id ulid PRIMARY KEY);
    ALTER TABLE nodes ALTER node_id TYPE ulid, ALTER node_id SET DEFAULT generate_ulid('node'),
        ALTER region_id TYPE ulid;
    ALTER TABLE routes ALTER source_node_id TYPE ulid, ALTER target_node_id TYPE ulid, ALTER route_id TYPE ulid;
    ALTER TABLE nodes ADD CONSTRAINT nodes_region_id_fkey FOREIGN KEY (region_id) REFERENCES regions (region_id);
    INSERT INTO regions SELECT replace(node_id, 'node_', 'region_') FROM nodes;
    UPDATE nodes SET region_id = replace(node_id, 'node_', 'region_')
"""
"""The schema of the legacy Go service: IDs that use its own domain, and a foreign key to a non-library table."""


@pytest.mark.heavy
@pytest.mark.guarantee(name="restore")
def test_database_adopted_from_legacy_service_survives_backup_and_restore(
    server: Server, bare: Server, tmp_path: Path
) -> None:
    run(server, ADOPTED)
    made = backup.backup(server, tmp_path / "backup", verify=True)
    assert [*made.own_tables] == ["regions"]
    before = contents(server), definition(server)
    backup.restore(server, tmp_path / "backup", overwrite_all=True)
    assert (contents(server), definition(server)) == before
    for overwrite in (False, True):
        backup.restore(bare, tmp_path / "backup", overwrite_all=overwrite)
        assert contents(bare) == before[0]
    assert "    node_id public.ulid DEFAULT public.generate_ulid('node'::text) NOT NULL," in definition(bare)


def test_only_one_of_several_concurrent_restores_succeeds(bare: Server, saved: Saved) -> None:
    with ThreadPoolExecutor(3) as pool:
        results = [pool.submit(backup.restore, bare, saved.path) for _ in range(3)]
    errors = [result.exception() for result in results]
    assert sum(error is None for error in errors) == 1
    assert all(error is None or isinstance(error, ConflictError) for error in errors)
    assert contents(bare) == saved.contents


CONNECT_S = 2
# Set database-level defaults for the timeouts that the server supports. transaction_timeout is new in PostgreSQL 17.
PRESETS = """
    DO $$ DECLARE each text; BEGIN
        FOR each IN SELECT name FROM pg_settings WHERE name ~ '^(statement|idle_.*session|transaction)_timeout$' LOOP
            EXECUTE format('ALTER DATABASE %I SET %I = 1000', current_database(), each);
        END LOOP;
    END $$
"""
SLOWLY = """
    CREATE FUNCTION slowly(text) RETURNS boolean LANGUAGE sql AS 'SELECT pg_sleep(1.1) IS NOT NULL';
    ALTER TABLE mesh_state ADD CONSTRAINT slow CHECK (slowly(key))
"""


@pytest.mark.timing
def test_backup_verify_and_restore_can_outlast_configured_timeouts(
    storage: MeshStorage, server: Server, mesh_storage_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connect timeout, the timeouts in `Settings` and database-level timeouts do not limit these operations."""
    with storage.begin() as uow:  # Keep a single entry, because each entry is slow to restore.
        for entry in uow.state.page(limit=100).items:
            uow.state.delete(entry.key)
        uow.state.put("k", b"v")
    before = contents(server)
    run(server, PRESETS)
    monkeypatch.setattr(verifying, "_CONNECT_S", CONNECT_S)
    paused: list[str] = []

    def pause(progress: Progress) -> None:
        if progress.step in ("dump", "load") and progress.step not in paused:
            paused.append(progress.step)
            time.sleep(CONNECT_S + 0.1)

    limits = Settings(
        url=mesh_storage_url, connect_timeout=CONNECT_S, statement_timeout=1, idle_in_transaction_timeout=1
    )
    with MeshStorage.open(settings=limits) as limited:
        limited.backup(tmp_path / "backup", verify=True, progress=pause)
        assert paused == ["dump", "load"]
        paused.remove("load")
        run(server, "DELETE FROM mesh_state", SLOWLY)
        limited.restore(tmp_path / "backup", overwrite=True, progress=pause)
    assert paused == ["dump", "load"]
    assert contents(server) == before


def test_retry_of_a_send_is_accepted_after_restoring_a_backup_without_its_receivers(storage, server, bare, tmp_path):
    def send(opened):
        opened.messages.send(Message(id="fan-out", from_node="a", to_node="fleet", content=b""), receivers=["x", "y"])

    send(storage)
    storage.messages.ack(storage.messages.claim("x"))
    storage.messages.ack(storage.messages.claim("y"))
    downgrade(server, "0040")
    backup.backup(server, tmp_path / "older")
    deploy.upgrade_server(bare)
    backup.restore(bare, tmp_path / "older")
    with MeshStorage(Settings(), bare) as restored:
        send(restored)
        assert restored.messages.claim("x") == []
