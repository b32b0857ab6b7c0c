"""Tests for backing up and restoring application tables and the objects that they depend on."""

import asyncio
import json
import logging
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import text

from mesh_storage import ConfigurationError, ConflictError, InvalidInputError, MeshStorage, Node, Settings, backup
from mesh_storage._postgres.connect.target import Server
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.backup.manifest import Manifest
from mesh_storage.cli import Exit, main
from mesh_storage.schema import roles
from mesh_storage.testing import Databases
from tests.backup.helpers import definition, rewrite, run, server_of, texts

OWN = """
    CREATE SCHEMA app;
    CREATE TYPE kind AS ENUM ('edge', 'core');
    CREATE FUNCTION is_code(text) RETURNS boolean LANGUAGE sql IMMUTABLE AS $$ SELECT $1 ~ '^[a-z]+$' $$;
    CREATE DOMAIN code AS text CHECK (is_code(VALUE));
    CREATE TYPE app.place AS (latitude float8, kind kind);
    CREATE FUNCTION app.between(float8, float8) RETURNS float8 LANGUAGE sql IMMUTABLE RETURN $1 - $2;
    CREATE TYPE span AS RANGE (subtype = float8, subtype_diff = app.between);
    CREATE FUNCTION short(text) RETURNS text LANGUAGE sql IMMUTABLE AS $$ SELECT left($1, 2) $$;
    CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.touched := true; RETURN NEW; END $$;
    CREATE SEQUENCE app.tickets INCREMENT BY -5;

    CREATE TABLE alembic_version (version_num varchar(32) PRIMARY KEY);
    CREATE TABLE regions (region_id text PRIMARY KEY);
    CREATE TABLE sites (
        id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        old_id serial,
        code code UNIQUE,
        kinds kind[] NOT NULL DEFAULT '{edge}',
        place app.place,
        span span,
        short text GENERATED ALWAYS AS (short(code)) STORED,
        touched boolean DEFAULT false,
        region_id text REFERENCES regions,
        CHECK (is_code(code))
    );
    CREATE TABLE app."My devices" (
        ticket bigint DEFAULT nextval('app.tickets'),
        node_id text NOT NULL REFERENCES nodes (node_id) ON DELETE CASCADE,
        site_code text REFERENCES sites (code) DEFERRABLE INITIALLY DEFERRED
    );
    CREATE UNIQUE INDEX "ticket %" ON app."My devices" (ticket);
    ALTER TABLE sites ADD main_ticket bigint REFERENCES app."My devices" (ticket);
    ALTER TABLE nodes ADD CONSTRAINT nodes_region_id_fkey FOREIGN KEY (region_id) REFERENCES regions;
    CREATE TRIGGER lost AFTER TRUNCATE ON sites EXECUTE FUNCTION mesh_changes_lost();
    CREATE TRIGGER touch BEFORE UPDATE ON sites FOR EACH ROW EXECUTE FUNCTION touch();
    CREATE RULE kept AS ON DELETE TO regions DO INSTEAD NOTHING;
    ALTER TABLE regions ENABLE ROW LEVEL SECURITY;
    CREATE POLICY all_of_them ON regions USING (true);

    INSERT INTO alembic_version VALUES ('a1b2c3');
    INSERT INTO regions VALUES ('eu'), ('it''s "so" \\ ü');
    INSERT INTO sites (code, kinds, place, span, region_id)
        SELECT chr(96 + n), '{core, edge}', format('(%s,edge)', n)::app.place, span(n, n + 1), 'eu'
        FROM generate_series(1, 9) AS n;
    DELETE FROM sites WHERE id > 6;
"""
"""Application tables with two-way and circular foreign keys, and one of each kind of object a table can depend on."""
INSERT = text('INSERT INTO app."My devices" (node_id) VALUES (:node)')
TABLES = ("regions", "sites", "app.My devices")
ALL = ("alembic_version", "regions", "sites", 'app."My devices"', "nodes")


def rows(server: Server) -> dict[str, list[str]]:
    return {name: rows_of(server, name) for name in ALL}


def rows_of(server: Server, table: str) -> list[str]:
    return texts(server, f"SELECT t::text FROM {table} AS t ORDER BY 1")


def last_numbers(server: Server) -> list[str]:
    names = ("sites_id_seq", "sites_old_id_seq", "app.tickets")
    return [each for name in names for each in texts(server, f"SELECT (last_value, is_called)::text FROM {name}")]


@pytest.fixture
def service(mesh_storage_databases: Databases) -> Iterator[Server]:
    """Yield a database with a few rows in both application tables and library tables."""
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        server = server_of(url)
        run(server, OWN)
        with storage.begin() as uow:
            uow.nodes.add_many([Node(name=name, ip_address="10.0.0.1", region_id="eu") for name in "abc"])
        run(
            server,
            "INSERT INTO app.\"My devices\" SELECT nextval('app.tickets'), node_id, node_name FROM nodes",
            'UPDATE sites SET main_ticket = ticket FROM app."My devices" WHERE code = site_code',
        )
        yield server


@pytest.fixture
def storage_of_service(service: Server) -> Iterator[MeshStorage]:
    with MeshStorage(Settings(), service) as storage:
        yield storage


@pytest.mark.heavy
def test_restore_recreates_application_tables_and_rows_in_empty_database(
    service: Server, bare: Server, tmp_path: Path
) -> None:
    made = backup.backup(service, tmp_path / "backup", tables=TABLES, verify=True)
    assert {name: made.rows[name] for name in ("alembic_version", *TABLES)} == {
        "alembic_version": 1, "regions": 2, "sites": 6, "app.My devices": 3
    }  # fmt: skip
    backup.restore(bare, tmp_path / "backup")
    assert definition(bare) == definition(service)
    assert rows(bare) == rows(service)
    assert last_numbers(bare) == last_numbers(service)


def test_restore_preserves_index_and_table_storage_parameters(service: Server, bare: Server, tmp_path: Path) -> None:
    """Options that only the index's access method recognizes are set again during the restore."""
    run(
        service,
        "CREATE INDEX theirs ON regions (region_id) WITH (vacuum_cleanup_index_scale_factor = 0.1)",
        "ALTER TABLE sites SET (parallel_workers = 2)",
    )
    backup.backup(service, tmp_path / "backup", tables=TABLES)
    backup.restore(bare, tmp_path / "backup")
    assert definition(bare) == definition(service)


def test_backup_logs_warning_listing_omitted_application_tables(
    service: Server, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run(service, "CREATE TABLE parts (id int) PARTITION BY LIST (id)", "CREATE TABLE part PARTITION OF parts DEFAULT")
    for named, left_out in ((["nodes"], ["app.My devices", "parts", "regions", "sites"]), (TABLES, ["parts"])):
        caplog.clear()
        with caplog.at_level(logging.WARNING, "mesh_storage"):
            backup.backup(service, tmp_path / str(len(named)), tables=named)
        (record,) = caplog.records
        assert record.left_out == left_out
        assert f"not named: {', '.join(left_out)}" in record.getMessage()


@pytest.mark.heavy
def test_restore_creates_application_tables_when_only_library_tables_exist(
    service: Server, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    backup.backup(service, tmp_path / "backup", tables=TABLES)
    with mesh_storage_databases.fresh() as url:
        deployed = server_of(url)
        backup.restore(deployed, tmp_path / "backup")
        assert definition(deployed) == definition(service)
        assert rows(deployed) == rows(service)
        assert last_numbers(deployed) == last_numbers(service)


@pytest.mark.heavy
def test_restore_with_overwrite_reloads_application_tables_without_rewinding_sequences(
    service: Server, tmp_path: Path
) -> None:
    backup.backup(service, tmp_path / "backup", tables=TABLES)
    before, form = rows(service), definition(service)
    run(
        service,
        "INSERT INTO sites (code) VALUES ('x')",
        "UPDATE sites SET region_id = NULL",
        "UPDATE app.\"My devices\" SET site_code = 'x'",
        "DELETE FROM sites WHERE code = 'a'",
        "SELECT nextval('app.tickets')",
    )
    numbers = last_numbers(service)
    with pytest.raises(ConflictError, match="contains rows; restore with overwrite"):
        backup.restore(service, tmp_path / "backup")
    backup.restore(service, tmp_path / "backup", overwrite=True)
    assert (rows(service), definition(service)) == (before, form)
    assert last_numbers(service) == numbers
    run(service, "DROP TABLE sites CASCADE")
    backup.restore(service, tmp_path / "backup", overwrite=True)
    assert (rows(service), definition(service)) == (before, form)


@pytest.mark.heavy
def test_backup_is_consistent_across_library_and_application_tables_during_writes(
    service: Server, storage_of_service: MeshStorage, bare: Server, tmp_path: Path
) -> None:
    """The backup is taken while another thread writes continuously."""
    written, stop = threading.Barrier(2), threading.Event()

    def write() -> None:
        number = 0
        while not stop.is_set():
            number += 1
            with storage_of_service.begin() as uow:
                node = uow.nodes.add(Node(name=f"n-{number}", ip_address="10.0.0.1"))
                uow.session.execute(INSERT, {"node": node.id})
            if number == 3:
                written.wait()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        written.wait()
        backup.backup(service, tmp_path / "backup", tables=TABLES)
    finally:
        stop.set()
        thread.join()
    backup.restore(bare, tmp_path / "backup")
    nodes = texts(bare, "SELECT node_id FROM nodes WHERE node_name LIKE 'n-%' ORDER BY 1")
    assert 3 <= len(nodes) < texts(service, "SELECT count(*) FROM nodes")[0]
    assert texts(bare, 'SELECT node_id FROM app."My devices" WHERE site_code IS NULL ORDER BY 1') == nodes


REFUSED = {
    "alarms": "there is no table alarms",
    "sites_id_seq": "there is no table sites_id_seq",
    "pg_class": "there is no table pg_class",
    "pg_catalog.pg_class": r"there is no table pg_catalog\.pg_class",
    "My devices": r"no table My devices \(write SCHEMA.TABLE for a table outside public\)",
    "parts_1": "table parts_1 needs table parts; add those tables",
    "a view": 'view "a view" needs table parents',
    "heirs": "table heirs needs table parents; add those tables to the backup",
    "reading": "policy other on table reading needs table parents",
}
ODD = """
    CREATE TABLE parts (id int) PARTITION BY LIST (id);
    CREATE TABLE parts_1 PARTITION OF parts DEFAULT;
    CREATE TABLE parents (id int); CREATE TABLE heirs () INHERITS (parents);
    CREATE VIEW "a view" AS TABLE parents;
    CREATE TABLE reading (id int); CREATE POLICY other ON reading USING (id IN (SELECT id FROM parents))
"""


def test_backup_rejects_unsupported_or_unknown_table_and_names_it(service: Server, tmp_path: Path) -> None:
    run(service, ODD)
    for name, words in REFUSED.items():
        with pytest.raises(InvalidInputError, match=words) as refused:
            backup.backup(service, tmp_path / "backup", tables=["sites", name])
        assert refused.value.field == "tables"
    for odd in ("sites", [1], ["a\0"], [""]):
        with pytest.raises(InvalidInputError, match=r"^tables (must|contains)"):
            backup.backup(service, tmp_path / "backup", tables=odd)  # type: ignore[arg-type]
    assert list(tmp_path.iterdir()) == []


def test_backup_accepts_inherited_tables_and_quoted_or_qualified_names(
    service: Server, bare: Server, tmp_path: Path
) -> None:
    run(
        service, ODD, "INSERT INTO heirs VALUES (1); INSERT INTO parents VALUES (2)", 'CREATE TABLE "app.My devices" ()'
    )
    run(service, "DROP TABLE alembic_version")
    named = ["heirs", "public.parents", 'app."My devices"', "sites", "sites", "regions"]
    made = backup.backup(service, tmp_path / "backup", tables=named)
    assert (made.rows["heirs"], made.rows["parents"], made.rows["app.My devices"]) == (1, 1, 3)
    assert "public.app.My devices" not in made.rows
    assert backup.backup(service, tmp_path / "dotted", tables=["app.My devices"]).rows["public.app.My devices"] == 0
    backup.restore(bare, tmp_path / "backup")
    assert texts(bare, "SELECT id FROM parents ORDER BY 1") == [1, 2]


def test_restore_rejects_mismatched_application_alembic_revision(service: Server, tmp_path: Path) -> None:
    """Otherwise the application's next migration would run on tables that do not match the recorded revision."""
    backup.backup(service, tmp_path / "backup", tables=TABLES)
    run(service, "UPDATE alembic_version SET version_num = 'd4e5f6'")
    before = rows(service)
    with pytest.raises(ConflictError, match=r"at revision d4e5f6 .* \(alembic_version\), but at a1b2c3 in the backup"):
        backup.restore(service, tmp_path / "backup", overwrite=True)
    assert rows(service) == before
    run(service, "DELETE FROM alembic_version")  # Simulate a downgrade of the application schema to `base`.
    backup.restore(service, tmp_path / "backup", overwrite=True)
    assert texts(service, "SELECT version_num FROM alembic_version") == ["a1b2c3"]


def test_backup_includes_alembic_version_table_from_schemas_of_selected_tables(
    service: Server, bare: Server, tmp_path: Path
) -> None:
    run(service, "CREATE TABLE app.alembic_version AS SELECT 'of app' AS version_num")
    made = backup.backup(service, tmp_path / "backup", tables=["app.My devices", "sites", "regions"])
    assert (made.rows["alembic_version"], made.rows["app.alembic_version"]) == (1, 1)
    made = backup.backup(service, tmp_path / "one", tables=["regions"])
    assert "app.alembic_version" not in made.rows
    backup.restore(bare, tmp_path / "backup")
    assert texts(bare, "SELECT version_num FROM app.alembic_version") == ["of app"]


def test_restore_fails_without_the_table_of_a_foreign_key(service: Server, bare: Server, tmp_path: Path) -> None:
    run(service, "DROP TABLE alembic_version")
    backup.backup(service, tmp_path / "backup", tables=["regions", "sites"])
    with pytest.raises(ConfigurationError, match=r'sites_main_ticket_fkey needs.*"app.My devices" does not exist'):
        backup.restore(bare, tmp_path / "backup")
    assert texts(bare, "SELECT to_regclass('nodes')") == [None]


def test_backup_error_lists_grants_needed_to_read_application_tables(service: Server, tmp_path: Path) -> None:
    role = f"reader {os.getpid()}"
    run(service, f"CREATE ROLE \"{role}\" LOGIN PASSWORD 'hush'")
    try:
        roles.grants_on(service, None, role, None, ["alembic_version"], apply=True)
        reader = Server({**service.connect, "user": role, "password": "hush"})
        with pytest.raises(ConfigurationError, match="hides rows of regions from this role; back up as the --reader"):
            backup.backup(reader, tmp_path / "backup", tables=TABLES)
        run(service, f'ALTER ROLE "{role}" BYPASSRLS')
        with pytest.raises(ConfigurationError, match="run as an administrator or superuser: ") as refused:
            backup.backup(reader, tmp_path / "backup", tables=TABLES)
        run(service, str(refused.value).partition("superuser: ")[2])
        backup.backup(reader, tmp_path / "backup", tables=TABLES)
    finally:
        run(service, f'DROP OWNED BY "{role}"', f'DROP ROLE "{role}"')
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]


def test_cli_and_async_backup_accept_application_table_names(
    mesh_storage_databases: Databases, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with mesh_storage_databases.fresh() as url:
        run(server_of(url), OWN)
        path = str(tmp_path / "backup")
        assert main(["backup", path, "--url", url, "--json", *(f"--table={name}" for name in TABLES)]) == Exit.OK
        assert json.loads(capsys.readouterr().out)["rows"]["sites"] == 6

        async def take() -> Manifest:
            async with AsyncMeshStorage.open(url) as storage:
                return await storage.backup(tmp_path / "other", tables=["sites"])

        assert asyncio.run(take()).rows["sites"] == 6
    assert main(["verify", path]) == Exit.OK


def test_restore_error_names_table_when_existing_enum_is_missing_value(
    service: Server, bare: Server, tmp_path: Path
) -> None:
    backup.backup(service, tmp_path / "backup", tables=TABLES)
    run(bare, "CREATE TYPE kind AS ENUM ('edge')")
    with pytest.raises(ConflictError, match=r"do not fit the column types of the existing table public\.sites"):
        backup.restore(bare, tmp_path / "backup")
    assert texts(bare, "SELECT to_regclass('nodes')") == [None]


def test_restore_leaves_table_that_is_in_the_dump_but_not_in_the_manifest(server: Server, tmp_path: Path) -> None:
    run(server, "CREATE TABLE notes AS SELECT 1 AS id")
    manifest = backup.backup(server, tmp_path / "backup", tables=["notes"])
    rewrite(
        tmp_path / "backup", own=None, rows={name: count for name, count in manifest.rows.items() if name != "notes"}
    )
    run(server, "UPDATE notes SET id = 2")
    backup.restore(server, tmp_path / "backup", overwrite=True)
    assert rows_of(server, "notes") == ["(2)"]
