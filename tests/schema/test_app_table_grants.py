"""Tests that roles get privileges on new application tables automatically, and none on unrelated tables."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from sqlalchemy import Column, Integer, Sequence, Table

from mesh_storage import schema
from mesh_storage.backup import client_tools
from mesh_storage.cli import Exit, main
from tests.schema.alembic_environment import Environment
from tests.schema.documented_roles import MIGRATOR, READER, SERVICE, As, grant, privileges
from tests.support.schema_helpers import Connection, execute, new_role

WRITES = {"SELECT", "INSERT", "UPDATE", "DELETE"}
SITES = "op.create_table('sites', sa.Column('id', sa.Integer, primary_key=True))"
LATER = """op.execute('''
        CREATE TABLE app."The 100% plans" (id bigint GENERATED ALWAYS AS IDENTITY, name text);
        CREATE TABLE events (at date) PARTITION BY RANGE (at);
        CREATE TABLE january PARTITION OF events FOR VALUES FROM ('2026-01-01') TO ('2026-02-01');
        DROP TABLE sites;
        CREATE TABLE sites (id serial PRIMARY KEY);
    ''')"""


@pytest.fixture
def environment(tmp_path: Path, admin: Connection) -> Environment:
    """Return an application environment whose second revision adds tables and recreates an existing table."""
    made = Environment(tmp_path / "migrations")
    for name, namespace in (("sites", None), ("events", None), ("The 100% plans", "app")):
        Table(name, made.metadata, Column("id", Integer, primary_key=True), schema=namespace)
    made.revise(SITES)
    made.revise(LATER)
    admin.execute(f"CREATE SCHEMA app AUTHORIZATION {MIGRATOR}".encode())
    return made


@pytest.mark.heavy
def test_new_application_tables_get_same_grants_as_existing_tables(
    admin: Connection, log_in: As, environment: Environment
) -> None:
    environment.upgrade(log_in(MIGRATOR), "0001")
    execute(log_in(MIGRATOR), "CREATE TABLE billing (a serial)")
    schema.grants(log_in(MIGRATOR), service=SERVICE, reader=READER, tables=["sites"], apply=True)
    environment.upgrade(log_in(MIGRATOR))
    execute(
        log_in(SERVICE),
        "INSERT INTO app.\"The 100% plans\" (name) VALUES ('a')",
        "INSERT INTO events VALUES ('2026-01-15')",
        "INSERT INTO sites DEFAULT VALUES",
    )
    found = privileges(admin, SERVICE)
    assert found["sites"] == found["events"] == found["The 100% plans"] == WRITES
    assert "january" not in found, "it is written through its table"
    execute(log_in(MIGRATOR), "DROP TABLE billing")  # The reader has no privileges on this table.
    dump = client_tools.find(admin.info.server_version // 10_000).directory / "pg_dump"
    said = subprocess.run([dump, log_in(READER)], capture_output=True, text=True, timeout=60, check=True).stdout
    assert "2026-01-15" in said
    # Running `grants` again grants and revokes nothing.
    before = privileges(admin, SERVICE), privileges(admin, READER)
    own = ["sites", "events", "app.The 100% plans"]
    schema.grants(log_in(MIGRATOR), service=SERVICE, reader=READER, tables=own, apply=True)
    assert (privileges(admin, SERVICE), privileges(admin, READER)) == before


def test_first_application_tables_are_granted_to_library_roles(
    admin: Connection, log_in: As, environment: Environment
) -> None:
    grant(log_in)
    execute(log_in(MIGRATOR), "CREATE TABLE billing (a int)")
    environment.upgrade(log_in(MIGRATOR))
    found, read = privileges(admin, SERVICE), privileges(admin, READER)
    assert (found["sites"], found["sites_id_seq"], found["alembic_version"]) == (WRITES, {"USAGE"}, {"SELECT"})
    assert read["sites"] == read["sites_id_seq"] == read["january"] == read["alembic_version"] == {"SELECT"}
    assert "billing" not in found.keys() | read.keys()


def test_application_table_without_model_is_granted_automatically(
    admin: Connection, log_in: As, tmp_path: Path
) -> None:
    grant(log_in)
    without = Environment(tmp_path / "without")
    without.revise(SITES)
    without.revise("op.execute('CREATE TABLE app.plans (id serial PRIMARY KEY); CREATE VIEW all_sites AS TABLE sites')")
    admin.execute(f"CREATE SCHEMA app AUTHORIZATION {MIGRATOR}".encode())
    without.upgrade(log_in(MIGRATOR))
    execute(log_in(SERVICE), "INSERT INTO sites DEFAULT VALUES", "INSERT INTO app.plans DEFAULT VALUES")
    execute(log_in(READER), "SELECT FROM sites, app.plans")
    assert "all_sites" not in privileges(admin, READER), "a view may be there to hide something"


@pytest.mark.heavy
def test_automatic_grants_skip_first_tables_when_several_service_roles_exist(
    admin: Connection, log_in: As, environment: Environment
) -> None:
    grant(log_in)
    with new_role(log_in(MIGRATOR).replace(MIGRATOR, "postgres")) as another:
        schema.grants(log_in(MIGRATOR), service=another, apply=True)
        environment.upgrade(log_in(MIGRATOR), "0001")
        assert "sites" in privileges(admin, READER)
        schema.grants(log_in(MIGRATOR), service=SERVICE, tables=["sites"], apply=True)
        environment.upgrade(log_in(MIGRATOR))
        assert privileges(admin, SERVICE)["events"] == WRITES
        assert privileges(admin, another).keys() & {"sites", "events"} == set()


@pytest.mark.heavy
def test_grants_revokes_excess_privileges_on_application_tables(
    admin: Connection, log_in: As, environment: Environment
) -> None:
    environment.upgrade(log_in(MIGRATOR))
    execute(log_in(MIGRATOR), "CREATE TABLE billing (a int)")
    for role in (SERVICE, READER):
        execute(log_in(MIGRATOR), f"GRANT ALL ON sites, sites_id_seq, billing TO {role} WITH GRANT OPTION")
    schema.grants(log_in(MIGRATOR), service=SERVICE, reader=READER, tables=["sites"], apply=True)
    found, read = privileges(admin, SERVICE), privileges(admin, READER)
    assert (found["sites"], found["sites_id_seq"]) == (WRITES, {"USAGE"})
    assert (read["sites"], read["sites_id_seq"]) == ({"SELECT"}, {"SELECT"})
    assert found["billing"] == read["billing"] > WRITES


def test_roles_command_warns_when_application_tables_have_no_grants(
    log_in: As, environment: Environment, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("MESH_STORAGE_URL", log_in(MIGRATOR))
    environment.upgrade(log_in(MIGRATOR), "0001")
    words = f"{SERVICE} was granted no privileges on application tables"
    for named, told in (([], True), (["--table", "sites"], False), ([], False)):
        caplog.clear()
        assert main(["roles", "--service", SERVICE, "--apply", *named]) == Exit.OK
        assert (words in caplog.text) == told


def test_sequence_declared_by_a_column_is_granted(log_in: As, environment: Environment) -> None:
    Table("tickets", environment.metadata, Column("id", Integer, Sequence("numbers", schema="app")))
    environment.revise("op.execute('CREATE SEQUENCE app.numbers; CREATE TABLE tickets (id int)')")
    grant(log_in)
    environment.upgrade(log_in(MIGRATOR))
    execute(log_in(SERVICE), "INSERT INTO tickets VALUES (nextval('app.numbers'))")
