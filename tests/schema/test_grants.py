"""Tests of the privileges of roles on the tables of the library and of an application."""

import json
import logging
import subprocess
from datetime import timedelta
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import Column, Integer, Sequence, Table

from mesh_storage import (
    ConfigurationError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    SchemaMismatchError,
    backup,
    schema,
)
from mesh_storage.backup import client_tools
from mesh_storage.cli import Exit, main
from mesh_storage.testing import MessageFactory
from tests.schema.alembic_environment import Environment
from tests.schema.documented_roles import COMMAND, MIGRATOR, PRINTED, READER, SERVICE, As, adapted, grant, privileges
from tests.support.platforms import CAN_VERIFY
from tests.support.repository_calls import NODE, fill
from tests.support.schema_helpers import Connection, downgrade, execute, new_role, server

WRITES = {"SELECT", "INSERT", "UPDATE", "DELETE"}
SITES = "op.create_table('sites', sa.Column('id', sa.Integer, primary_key=True))"
LATER = """op.execute('''
        CREATE TABLE app."The 100% plans" (id bigint GENERATED ALWAYS AS IDENTITY, name text);
        CREATE TABLE events (at date) PARTITION BY RANGE (at);
        CREATE TABLE january PARTITION OF events FOR VALUES FROM ('2026-01-01') TO ('2026-02-01');
        DROP TABLE sites;
        CREATE TABLE sites (id serial PRIMARY KEY);
    ''')"""


def use(url: str) -> None:
    """Check that no privilege is missing, then write and delete rows as a service would, and roll back."""
    with MeshStorage.open(url) as storage:
        health = storage.health()
        assert (health.ok, health.missing_privileges) == (True, ())
        with storage.unit_of_work() as uow:
            fill(uow)
            uow.messages.ack(uow.messages.claim("keyed"))
            uow.nodes.delete(NODE)
            uow.state.delete("a")
            uow.consensus_log.delete_range(1, 3)
            uow.routing_table.replace_all({})


@pytest.mark.heavy
def test_role_privileges_survive_downgrade_and_upgrade(log_in: As, tmp_path: Path) -> None:
    grant(log_in)
    use(log_in(SERVICE))
    downgrade(log_in(MIGRATOR), "0001")
    schema.upgrade(log_in(MIGRATOR))
    use(log_in(SERVICE))
    made = backup.backup(server(log_in(READER)), tmp_path / "backup", verify=CAN_VERIFY)
    assert "mesh_consensus_log_stale" in made.rows


@pytest.mark.heavy
def test_downgrade_warns_only_about_grants_that_upgrade_cannot_restore(
    admin: Connection, log_in: As, caplog: pytest.LogCaptureFixture
) -> None:
    grant(log_in)
    before = privileges(admin, SERVICE), privileges(admin, READER)
    admin.execute("GRANT SELECT ON mesh_consensus_state TO PUBLIC")
    caplog.clear()
    caplog.set_level("INFO", "mesh_storage")
    for _ in range(2):
        schema.downgrade("0014", log_in(MIGRATOR))
        schema.upgrade(log_in(MIGRATOR))
    told = [(each.levelname, vars(each)["grants"]) for each in caplog.records if vars(each)["event"] == "downgrade"]
    assert [grants for level, grants in told if level == "WARNING"] == [
        ["GRANT SELECT ON mesh_consensus_state TO PUBLIC"]
    ]
    assert any(level == "INFO" and SERVICE in str(grants) for level, grants in told)
    assert (privileges(admin, SERVICE), privileges(admin, READER)) == before


@pytest.mark.heavy
def test_grants_revokes_excess_privileges_on_library_tables(
    admin: Connection, log_in: As, caplog: pytest.LogCaptureFixture
) -> None:
    grant(log_in)
    needed = [privileges(admin, role) for role in (SERVICE, READER)]
    caplog.clear()
    grant(log_in)
    assert not [record for record in caplog.records if record.levelno == logging.WARNING]
    for role in (SERVICE, READER):
        admin.execute(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role} WITH GRANT OPTION".encode())
        admin.execute(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}".encode())
    grant(log_in)
    assert [privileges(admin, role) for role in (SERVICE, READER)] == needed
    assert needed[0]["mesh_changes_epoch"] == {"SELECT", "UPDATE (compacted)"}
    assert "REVOKE" in caplog.text


@pytest.mark.heavy
def test_grants_reports_excess_privileges_granted_to_public(
    admin: Connection, log_in: As, caplog: pytest.LogCaptureFixture
) -> None:
    admin.execute("GRANT TRUNCATE ON routes TO PUBLIC")
    admin.execute("GRANT CREATE ON SCHEMA public TO PUBLIC")
    caplog.clear()
    caplog.set_level("INFO", "mesh_storage")
    grant(log_in)
    for role, record in zip((SERVICE, READER), caplog.records, strict=False):
        assert record.getMessage().startswith(f"{role} has more privileges than it needs")
        assert vars(record)["privileges"] == ["TRUNCATE ON public.routes", "CREATE ON the schema"]


@pytest.mark.heavy
def test_grants_reports_excess_privileges_reachable_through_set_role(
    admin: Connection, log_in: As, caplog: pytest.LogCaptureFixture
) -> None:
    options = "WITH INHERIT FALSE, SET TRUE" if admin.info.server_version >= 160000 else ""
    with new_role(log_in(MIGRATOR).replace(MIGRATOR, "postgres"), "GRANT TRUNCATE ON nodes TO") as another:
        admin.execute(f"ALTER ROLE {SERVICE} NOINHERIT; GRANT {another} TO {SERVICE} {options}".encode())
        admin.execute(f"GRANT CREATE ON SCHEMA public TO {another}".encode())
        if admin.info.server_version >= 170000:
            admin.execute(f"GRANT MAINTAIN ON nodes TO {another}".encode())
        caplog.clear()
        grant(log_in)
    (record,) = caplog.records
    maintain = ", MAINTAIN" if admin.info.server_version >= 170000 else ""
    assert vars(record)["privileges"] == [f"TRUNCATE{maintain} ON public.nodes", "CREATE ON the schema"]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("options", "is_reported"),
    [
        (["ADMIN TRUE, INHERIT FALSE, SET FALSE"], True),
        (["ADMIN TRUE, INHERIT FALSE, SET FALSE", "INHERIT FALSE, SET TRUE"], True),
        (["INHERIT FALSE, SET TRUE", "ADMIN TRUE, INHERIT FALSE, SET FALSE"], True),
        (["ADMIN FALSE, INHERIT FALSE, SET FALSE"], False),
    ],
    ids=["admin", "admin then set", "set then admin", "no option"],
)
def test_grants_warns_about_privileges_reachable_through_admin_option(
    admin: Connection, url: str, log_in: As, caplog: pytest.LogCaptureFixture, options: list[str], *, is_reported: bool
) -> None:
    if admin.info.server_version < 160000:
        pytest.skip("membership options need PostgreSQL 16")
    with (
        new_role(url, "GRANT TRUNCATE ON nodes TO", "GRANT CREATE ON SCHEMA public TO") as privileged,
        new_role(url, name=f"{privileged}_group") as group,
    ):
        chain = [SERVICE, group, privileged] if len(options) > 1 else [SERVICE, privileged]
        for member, role, option in zip(chain, chain[1:], options, strict=False):
            admin.execute(f"GRANT {role} TO {member} WITH {option}".encode())
        caplog.clear()
        grant(log_in)
    expected = [["TRUNCATE ON public.nodes", "CREATE ON the schema"]] if is_reported else []
    assert [vars(record)["privileges"] for record in caplog.records] == expected


@pytest.mark.heavy
def test_grants_warns_about_createrole_before_postgresql_16(
    admin: Connection, log_in: As, caplog: pytest.LogCaptureFixture
) -> None:
    admin.execute(f"ALTER ROLE {SERVICE} CREATEROLE".encode())
    caplog.clear()
    grant(log_in)
    assert ("has more privileges than it needs" in caplog.text) == (admin.info.server_version < 160000)


def test_grants_removes_old_default_privileges_and_reports_unrelated_tables(
    admin: Connection, log_in: As, caplog: pytest.LogCaptureFixture
) -> None:
    execute(
        log_in(MIGRATOR),
        "CREATE TABLE agreed (a int)",
        f"GRANT SELECT, INSERT ON agreed TO {SERVICE}",
        # An earlier version of the command set these default privileges.
        f"ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO {SERVICE}",
        'CREATE TABLE "its own" (a int); CREATE TABLE billing (a int); CREATE VIEW bills AS SELECT 1',
        "CREATE TABLE alerts (node_id text REFERENCES nodes (node_id)); CREATE TABLE alembic_version (a int)",
    )
    assert {"billing", "bills"} < privileges(admin, SERVICE).keys()
    schema.grants(log_in(MIGRATOR), service=SERVICE, tables=["its own"], apply=True)
    execute(log_in(MIGRATOR), "CREATE TABLE later (a int)")
    found = privileges(admin, SERVICE)
    assert "later" not in found
    assert "REVOKE INSERT, SELECT, UPDATE, DELETE ON public.billing, public.bills FROM" in caplog.text
    # These grants are kept, because the service may be using the tables.
    assert {"billing", "bills", "alerts", "alembic_version"} < found.keys()
    assert found["agreed"] == {"SELECT", "INSERT"}
    assert found["its own"] == {"SELECT", "INSERT", "UPDATE", "DELETE"}
    assert admin.execute("SELECT count(*) FROM pg_default_acl").fetchone() == (0,)


@pytest.mark.heavy
def test_grants_lets_service_write_and_reader_dump_application_tables(
    admin: Connection, log_in: As, alerts: Table
) -> None:
    execute(log_in(MIGRATOR), "CREATE TABLE alembic_version (version_num text)")
    execute(log_in(MIGRATOR), "CREATE TABLE alerts (id serial PRIMARY KEY, node_id text)")
    grant(log_in)
    with MeshStorage.open(log_in(SERVICE)) as storage, storage.begin() as uow:
        uow.session.execute(alerts.insert().values(node_id="a"))
    dump = client_tools.find(admin.info.server_version // 10_000).directory / "pg_dump"
    said = subprocess.run([dump, log_in(READER)], capture_output=True, text=True, timeout=60, check=True).stdout
    assert "COPY public.alerts (id, node_id)" in said
    with pytest.raises(ConfigurationError, match="there is no table alarms"):
        schema.grants(log_in(MIGRATOR), service=SERVICE, tables=["alarms", "alerts"])


@pytest.mark.heavy
def test_grants_skips_application_tables_owned_by_service_role(admin: Connection, log_in: As, alerts: Table) -> None:
    admin.execute(f"CREATE TABLE alerts (node_id text); ALTER TABLE alerts OWNER TO {SERVICE}".encode())
    grant(log_in)
    with MeshStorage.open(log_in(SERVICE)) as storage, storage.begin() as uow:
        uow.session.execute(alerts.insert().values(node_id="a"))


@pytest.mark.heavy
def test_service_role_can_run_maintain_unless_maintainer_is_configured(log_in: As) -> None:
    grant(log_in)
    for maintainer in (SERVICE, READER):
        with MeshStorage.open(log_in(SERVICE)) as storage, storage.begin() as uow:
            MessageFactory.create(uow=uow, timestamp=1)
            uow.state.put(maintainer, b"", ttl=timedelta(microseconds=1))
        with MeshStorage.open(log_in(maintainer)) as storage:
            assert storage.maintain(changes_older_than=timedelta(0), messages_older_than=timedelta(days=1))
        schema.grants(log_in(MIGRATOR), service=SERVICE, maintainer=READER, apply=True)
    with (
        MeshStorage.open(log_in(SERVICE)) as storage,
        pytest.raises(ConfigurationError, match="permission denied for table mesh_changes"),
    ):
        storage.maintain()


@pytest.mark.heavy
def test_grants_fails_when_migrator_cannot_grant_schema_usage(admin: Connection, log_in: As) -> None:
    admin.execute(f"REVOKE USAGE ON SCHEMA public FROM PUBLIC, {SERVICE}".encode())
    with pytest.raises(ConfigurationError, match=f"{SERVICE} would still lack USAGE ON the schema"):
        grant(log_in)
    assert privileges(admin, SERVICE) == {}
    admin.execute(f"GRANT USAGE ON SCHEMA public TO {SERVICE}".encode())
    grant(log_in)
    use(log_in(SERVICE))


@pytest.mark.heavy
def test_grants_rejects_invalid_or_missing_roles(url: str) -> None:
    with pytest.raises(SchemaMismatchError):
        schema.grants(url, service="anybody")
    schema.upgrade(url)
    for name in ("", "public", "none", "x" * 64, "a\0", 5):
        with pytest.raises(InvalidInputError, match="service must be"):
            schema.grants(url, service=name)  # type: ignore[arg-type] # it is checked
    for names in ({}, {"service": "a", "reader": "a"}):
        with pytest.raises(InvalidInputError):
            schema.grants(url, **names)
    for apply in (False, True):
        with pytest.raises(ConfigurationError, match='there is no role No Body; run: CREATE ROLE "No Body" LOGIN'):
            schema.grants(url, reader="No Body", apply=apply)


@pytest.mark.heavy
def test_grants_rejects_role_that_owns_library_tables(admin: Connection, log_in: As) -> None:
    with pytest.raises(ConfigurationError, match=f"{MIGRATOR} owns the tables"):
        schema.grants(log_in(MIGRATOR), service=MIGRATOR, apply=True)
    admin.execute("ALTER TABLE mesh_changes OWNER TO postgres")
    with pytest.raises(ConfigurationError, match="postgres owns the tables"):
        schema.grants(log_in(MIGRATOR), reader="postgres", apply=True)
    admin.execute(f"ALTER TABLE mesh_changes OWNER TO {MIGRATOR}".encode())
    use(log_in(MIGRATOR))


@pytest.mark.heavy
def test_roles_command_output_matches_documentation(
    admin: Connection, log_in: As, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("MESH_STORAGE_URL", log_in(MIGRATOR))
    _, command, *names = adapted(COMMAND, "").split()
    assert main([command, *names]) == Exit.OK
    assert capsys.readouterr().out == adapted(PRINTED, admin.info.dbname)
    assert privileges(admin, SERVICE) == {}
    assert main(["roles", *names, "--apply"]) == Exit.OK
    assert capsys.readouterr().out == f"granted to {names[1]} and {names[3]}\n"
    use(log_in(SERVICE))
    assert main(["roles", "--service", "no_such_role"]) == Exit.CONFIGURATION
    assert "there is no role no_such_role" in capsys.readouterr().err
    assert main(["roles", "--json", *names]) == Exit.OK
    answer = json.loads(capsys.readouterr().out)
    assert (answer["applied"], tuple(answer["statements"])) == (False, grant(log_in, apply=False))
    assert main(["roles"]) == Exit.FAILED


@pytest.mark.heavy
def test_row_level_security_policies_are_enforced_and_survive_migrations(
    admin: Connection, log_in: As, tmp_path: Path
) -> None:
    admin.execute("ALTER TABLE mesh_messages ENABLE ROW LEVEL SECURITY")
    admin.execute(f"CREATE POLICY own ON mesh_messages TO {SERVICE} USING (to_node = 'own')".encode())
    policies = "SELECT polname, polroles, pg_get_expr(polqual, polrelid) FROM pg_policy"
    before = admin.execute(policies).fetchall()
    grant(log_in)
    admin.execute(
        "INSERT INTO mesh_messages (id, from_node, to_node, content, timestamp) VALUES ('hidden', 'a', 'b', '', 1)"
    )
    with MeshStorage.open(log_in(SERVICE)) as storage:
        with storage.begin() as uow:
            uow.messages.send(MessageFactory.build(id="seen", to_node="own"))
            assert [delivery.message.id for delivery in uow.messages.claim("own")] == ["seen"]
            assert [message.id for message in uow.messages.stream()] == ["seen"]
            assert uow.messages.find("hidden") is None
        with pytest.raises(ConfigurationError, match="row-level security"), storage.begin() as uow:
            uow.messages.store(MessageFactory.build(to_node="b"))
    with pytest.raises(MeshStorageError, match="row-level security"):
        backup.backup(server(log_in(READER)), tmp_path / "refused")
    admin.execute(f"ALTER ROLE {READER} BYPASSRLS".encode())
    assert backup.backup(server(log_in(READER)), tmp_path / "whole").rows["mesh_messages"] == 2
    downgrade(log_in(MIGRATOR), "0006")
    schema.upgrade(log_in(MIGRATOR))
    assert admin.execute(policies).fetchall() == before


def test_health_lists_missing_privileges_of_current_role(
    admin: Connection, log_in: As, monkeypatch: pytest.MonkeyPatch
) -> None:
    grant(log_in)
    with MeshStorage.open(log_in(READER)) as storage:
        health = storage.health()
    assert health.ok
    assert len(health.missing_privileges) == 15
    assert {"INSERT, UPDATE, DELETE ON nodes", "INSERT, DELETE ON mesh_messages"} < {*health.missing_privileges}
    with MeshStorage.open(log_in(SERVICE)) as storage:
        admin.execute(f"REVOKE INSERT, UPDATE ON nodes FROM {SERVICE}".encode())
        admin.execute(f"GRANT UPDATE (port) ON nodes TO {SERVICE}".encode())
        assert (storage.health().ok, storage.health().missing_privileges) == (True, ("INSERT ON nodes",))
        admin.execute(f"REVOKE SELECT ON nodes, mesh_state FROM {SERVICE}".encode())
        assert storage.health().missing_privileges == ("SELECT, INSERT ON nodes", "SELECT ON mesh_state")
        assert not storage.health().ok
    monkeypatch.setenv("MESH_STORAGE_URL", log_in(SERVICE))
    assert main(["health"]) == Exit.CONFIGURATION


@pytest.mark.heavy
def test_service_and_reader_roles_are_denied_operations_beyond_their_grants(log_in: As) -> None:
    grant(log_in)
    downgrade(log_in(MIGRATOR), "0006")
    for role in (SERVICE, READER):
        with pytest.raises(ConflictError, match="may not alter it"):
            schema.upgrade(log_in(role))
    schema.upgrade(log_in(MIGRATOR))
    for role, statement in (
        (SERVICE, "UPDATE mesh_alembic_version SET version_num = ''"),
        (SERVICE, "UPDATE mesh_messages SET to_node = 'x'"),
        (READER, "DELETE FROM mesh_messages"),
    ):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            execute(log_in(role), statement)


@pytest.mark.heavy
def test_downgrade_logs_grants_that_it_drops(admin: Connection, log_in: As, caplog: pytest.LogCaptureFixture) -> None:
    grant(log_in)
    stale = f"GRANT SELECT ON mesh_consensus_log_stale TO {READER} WITH GRANT OPTION"
    admin.execute(stale.encode())
    admin.execute("GRANT INSERT, SELECT ON mesh TO PUBLIC")
    with caplog.at_level(logging.WARNING, "mesh_storage"):
        downgrade(log_in(MIGRATOR), "0005")
        assert stale in [each for record in caplog.records for each in vars(record).get("grants", ())]
        caplog.clear()
        downgrade(log_in(MIGRATOR), "base")
    (base,) = caplog.records
    assert "GRANT INSERT, SELECT ON mesh TO PUBLIC" in base.getMessage()
    schema.upgrade(log_in(MIGRATOR))
    with MeshStorage.open(log_in(SERVICE)) as storage:
        health = storage.health()
    assert (health.ok, len(health.missing_privileges), health.error) == (False, 15, None)


def test_granting_to_a_superuser_warns(mesh_storage_url: str, caplog: pytest.LogCaptureFixture) -> None:
    with new_role(mesh_storage_url) as role:
        execute(mesh_storage_url, f"ALTER ROLE {role} SUPERUSER")
        assert main(["roles", "--url", mesh_storage_url, "--service", role, "--apply"]) == Exit.OK
    assert "everything, as a superuser" in caplog.text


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
