"""Tests that the previous release works and reports healthy on a database that this checkout has upgraded."""

import os
import re
import sys
from pathlib import Path

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, make_url

from mesh_storage import Mesh, MeshStorage, backup, schema, send_statement
from mesh_storage.schema import table_lookup
from mesh_storage.testing import Databases
from tests.docs.conftest import DOCS, run
from tests.rolling.conftest import OLDER_HEAD, PROGRAMS, Release, taken
from tests.support.helpers import message
from tests.support.roles import PASSWORD
from tests.support.schema_helpers import execute, rows, server
from tests.tenants.isolated import add_own_policies, service_of
from tools.archives import PREVIOUS_HEAD

pytestmark = pytest.mark.heavy

CONTRACT = [
    "tests/repositories/test_keyed_repositories.py",
    "tests/kv/test_versions_and_expiry.py",
    "tests/queue/test_deliveries.py",
    "tests/unit_of_work/test_unit_of_work.py",
]
"""The tests of the release's core behavior. The paths are in the release's commit, not in this checkout."""


def test_current_schema_keeps_all_objects_used_by_previous_release(mesh_storage_url: str, release: Release) -> None:
    """A schema object may be dropped only after a release that no longer uses it."""
    assert release.run(mesh_storage_url, PROGRAMS / "missing_schema_objects.py") == (0, "")
    execute(mesh_storage_url, "ALTER TABLE nodes DROP COLUMN region_id CASCADE")
    status, said = release.run(mesh_storage_url, PROGRAMS / "missing_schema_objects.py")
    assert status == 0
    assert "add_column" in said
    assert "region_id" in said


def test_previous_release_cli_accepts_upgraded_schema(mesh_storage_url: str, release: Release) -> None:
    status, said = release.run(mesh_storage_url, "-m", "mesh_storage", "health")
    assert (status, said.split(",")[0]) == (0, f"healthy: schema {schema.head()}")
    assert release.run(mesh_storage_url, "-m", "mesh_storage", "schema")[0] == 0
    assert release.run(mesh_storage_url, "-m", "mesh_storage", "upgrade")[0] == 0
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().revision == schema.head()


def test_older_release_works_with_names_that_are_unique_per_mesh(
    mesh_storage_url: str, older_release: Release, url: str, tmp_path: Path
) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        storage.meshes.add_many([Mesh(name="east"), Mesh(name="west")])
    assert older_release.run(mesh_storage_url, PROGRAMS / "register_nodes.py") == (
        0,
        "nodes_node_name_key\nambiguous\n",
    )
    assert older_release.run(mesh_storage_url, "-m", "mesh_storage", "backup", tmp_path / "backup")[0] == 0
    schema.downgrade(OLDER_HEAD, mesh_storage_url, discard=True)
    for target in (url, url, mesh_storage_url):  # An empty database, the current schema, and the previous schema.
        backup.restore(server(target), tmp_path / "backup", overwrite=True)
        assert rows(target, "SELECT node_name FROM nodes") == [("gw",), ("gw",)]


def test_previous_release_refuses_to_downgrade_unknown_revisions(mesh_storage_url: str, release: Release) -> None:
    if schema.head() == PREVIOUS_HEAD:  # The release knows every revision so far, so record a later one.
        execute(mesh_storage_url, f"UPDATE mesh_revision SET version_num = '{int(PREVIOUS_HEAD) + 1:04}'")
    status, said = release.run(mesh_storage_url, "-m", "alembic", "downgrade", "0012")
    assert status != 0
    assert "use a newer mesh_storage" in said
    with MeshStorage.open(mesh_storage_url) as storage:
        assert storage.health().ok


def test_older_release_can_migrate_schema_after_downgrade(mesh_storage_url: str, older_release: Release) -> None:
    schema.downgrade(OLDER_HEAD, mesh_storage_url)
    for revision in ("0012", "0013", OLDER_HEAD):
        direction = "downgrade" if revision == "0012" else "upgrade"
        assert older_release.run(mesh_storage_url, "-m", "alembic", direction, revision)[0] == 0
        with psycopg.connect(mesh_storage_url) as connection:
            assert table_lookup.locate(connection).revision == revision
    schema.upgrade(mesh_storage_url)
    assert rows(mesh_storage_url, "SELECT version_num FROM mesh_revision") == [(schema.head(),)]


def test_backup_by_previous_release_includes_newer_columns(
    mesh_storage_url: str, release: Release, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    """This happens when every process has been upgraded except the backup job."""
    add = "ALTER TABLE mesh_state ADD COLUMN later text NOT NULL DEFAULT 'nothing'"
    execute(mesh_storage_url, add, "INSERT INTO mesh_state (key, value, later) VALUES ('key', '', 'something')")
    status, said = release.run(mesh_storage_url, "-m", "mesh_storage", "backup", tmp_path / "backup")
    assert status == 0, said
    with mesh_storage_databases.fresh(with_schema=False) as empty:
        for url in (mesh_storage_url, empty):
            backup.restore(server(url), tmp_path / "backup", overwrite=True)
            assert rows(url, "SELECT key, later FROM mesh_state") == [("key", "something")]
            with MeshStorage.open(url) as storage:
                assert storage.health().ok


def test_restore_warns_when_older_release_omitted_newer_tables_from_backup(
    mesh_storage_url: str, url: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Such a backup is stored data. Only the release at revision 0022 can write one, so it serves as a tool."""
    omitting = taken("846cb47", tmp_path / "release")
    schema.downgrade("0028", mesh_storage_url)
    status, output = omitting.run(mesh_storage_url, "-m", "mesh_storage", "backup", tmp_path / "incomplete")
    assert status == 0, output
    for target in (url, mesh_storage_url):
        caplog.clear()
        backup.restore(server(target), tmp_path / "incomplete", overwrite=True)
        (record,) = [record for record in caplog.records if "lacks" in record.getMessage()]
        assert (record.levelname, vars(record)["left_out"]) == ("WARNING", ["mesh_outcomes"])
        assert rows(target, "SELECT version_num FROM mesh_alembic_version") == [("0028",)]
    schema.downgrade("0022", mesh_storage_url)
    assert omitting.run(mesh_storage_url, "-m", "mesh_storage", "backup", tmp_path / "complete")[0] == 0
    caplog.clear()
    backup.restore(server(url), tmp_path / "complete", overwrite=True)
    assert "lacks" not in caplog.text


def test_documented_downgrade_returns_to_the_head_of_an_older_release(
    mesh_storage_url: str, older_release: Release, tmp_path: Path
) -> None:
    (script,) = re.findall(r"```console\n(previous_python=.*?)```", (DOCS / "rolling.md").read_text(), re.DOTALL)
    python = tmp_path / "previous-python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{older_release.path}" exec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    script = script.replace("previous_python=python", f"previous_python={python}")
    status, output = run("bash", "-euc", script, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, output
    assert rows(mesh_storage_url, "SELECT version_num FROM mesh_revision") == [(OLDER_HEAD,)]
    assert older_release.run(mesh_storage_url, "-m", "mesh_storage", "health")[0] == 0


@pytest.mark.timeout(600)  # This runs a whole suite.
def test_previous_release_contract_tests_pass_on_current_schema(mesh_storage_url: str, release: Release) -> None:
    options = ["-p", "newer_schema", "-p", "no:cacheprovider", "-p", "no:asyncio", "-q", "-k", "sync and not asyncio"]
    status, said = release.run(mesh_storage_url, "-m", "pytest", *options, *CONTRACT)
    assert status == 0, said
    assert " passed" in said, "the release has no such tests"
    assert (release.path / "upgraded-by-the-checkout").exists(), "newer_schema.py no longer replaces the upgrade"


def test_previous_release_consumes_what_send_statement_sends(mesh_storage_url, release):
    engine = create_engine(mesh_storage_url.replace("postgresql:", "postgresql+psycopg2:"), poolclass=NullPool)
    with engine.begin() as connection:
        for number, key in enumerate([None, "k", "k"], 1):
            connection.execute(send_statement(message(number), key=key, receivers=["b", "c"], expires=3600))
    assert release.run(mesh_storage_url, PROGRAMS / "consume_until.py", "m-3") == (0, "1\n2\n3\n")


def test_previous_release_isolates_tenants_with_a_listener(mesh_storage_url, release):
    program = """
from contextvars import ContextVar
from sqlalchemy import Engine, event, text
from mesh_storage import Mesh, MeshStorage, Message, Node

tenant = ContextVar("tenant", default="")
select = text("SELECT set_config('app.tenant', :tenant, true)")
event.listen(Engine, "begin", lambda connection: connection.execute(select, {"tenant": tenant.get()}))
with MeshStorage.open() as storage:
    assert storage.health().ok
    for name in ("red", "blue"):
        tenant.set(name)
        mesh = storage.meshes.add(Mesh(name=name))
        node = storage.nodes.add(Node(name="gw", ip_address="10.0.0.1", mesh_id=mesh.id))
        storage.messages.send(Message(id=name, from_node="api", to_node="gw", content=b""))
        if name == "red":
            storage.node_states.put("gw", {})
    storage.nodes.delete(node.id)
    assert storage.messages.count_results("blue") == dict(cancelled=1)
    tenant.set("red")
    assert storage.node_states.find("gw") is not None
    assert [delivery.message.id for delivery in storage.messages.claim("gw")] == ["red"]
"""
    schema.downgrade(PREVIOUS_HEAD, mesh_storage_url)
    add_own_policies(mesh_storage_url)
    schema.upgrade(mesh_storage_url)
    with service_of(mesh_storage_url) as service:
        status, output = release.run(service, "-c", program)
    assert status == 0, output


def test_roles_of_an_older_release_need_no_new_grant(mesh_storage_databases, older_release, tmp_path):
    names = {kind: f"{kind}_{os.urandom(4).hex()}" for kind in ("service", "reader")}
    with mesh_storage_databases.fresh(with_schema=False) as url:
        execute(url, *(f"CREATE ROLE {name} LOGIN PASSWORD '{PASSWORD}'" for name in names.values()))
        service, reader = (
            make_url(url).set(username=name, password=PASSWORD).render_as_string(hide_password=False)
            for name in names.values()
        )
        try:
            for command in (["upgrade"], ["roles", "--apply", *(f"--{kind}={name}" for kind, name in names.items())]):
                status, said = older_release.run(url, "-m", "mesh_storage", *command)
                assert status == 0, said
            schema.upgrade(url)
            with MeshStorage.open(service) as storage:
                storage.run(lambda uow: uow.state.put("a", b"kept"))
                storage.messages.send(storage.messages.store(message(1)), receivers=["c", "d"])
                storage.messages.ack(storage.messages.claim(["c", "d"], limit=2))
                storage.messages.send(message(1), receivers=["c", "d"])  # Only the digest shows that it is a retry.
            status, said = older_release.run(reader, "-m", "mesh_storage", "backup", tmp_path / "backup")
            assert status == 0, said
        finally:
            execute(url, *(f"DROP OWNED BY {name}; DROP ROLE {name}" for name in names.values()))
    for revision in (None, OLDER_HEAD, "head"):
        with mesh_storage_databases.fresh(with_schema=False) as target:
            if revision:
                schema.upgrade(target, revision)
            backup.restore(target, tmp_path / "backup")
            assert rows(target, "SELECT count(*), count(complete_since) FROM mesh_commits") == [(1, 1)]
            with MeshStorage.open(target) as storage:
                assert storage.run(lambda uow: uow.state.put("b", uow.state.get("a").value)).value == b"kept"


def test_older_release_reads_failed_and_cancelled_results(
    mesh_storage: MeshStorage, mesh_storage_url: str, older_release: Release
) -> None:
    sent = mesh_storage.messages.send(message(1), receivers=["a", "b"])
    mesh_storage.messages.fail(mesh_storage.messages.claim("a"), json="broken")
    mesh_storage.messages.withdraw(sent.id)
    program = f"""
from mesh_storage import MeshStorage
with MeshStorage.open() as storage:
    assert storage.health().ok
    assert storage.messages.count_results({sent.id!r}) == dict(failed=1, cancelled=1)
    assert [result.state for result in storage.messages.results({sent.id!r})] == ["failed", "cancelled"]
"""
    assert older_release.run(mesh_storage_url, "-c", program) == (0, "")
