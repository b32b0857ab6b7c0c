"""The deployment, the tutorial and a backup work on an imitation of each provider, as docs/hosted.md describes."""

import os
import re
import runpy
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from sqlalchemy import text

from mesh_storage import ConfigurationError, MeshStorage, MeshStorageError, Settings
from mesh_storage.cli import main
from tests.docs.conftest import run
from tests.docs.test_documents import RUNNABLE, save_program
from tests.hosted.providers import MAX_CONNECTIONS, PROVIDERS, Neon, Rds
from tests.schema.documented_roles import BEFORE, COMMAND
from tests.support import pgbouncer
from tests.support.schema_helpers import execute, rows
from tools.test_matrix import find

pytestmark = [
    pytest.mark.skipif(not pgbouncer.PROGRAM, reason="PgBouncer is not installed"),
    pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed"),
]

OPEN_TO_API = """
    SELECT rolname, relname FROM pg_roles, pg_class WHERE rolname IN ('anon', 'anonymous', 'authenticated')
    AND relnamespace = 'public'::regnamespace AND relname <> 'alembic_version'
    AND has_table_privilege(pg_roles.oid, pg_class.oid, 'SELECT, INSERT, UPDATE, DELETE')
"""


@pytest.fixture(scope="module")
def tls_programs(programs):
    """Return the binaries of a server that supports TLS, which the bundled one does not."""
    for directory in filter(None, [programs, *map(find, ("18", "17", "16", "15"))]):
        parameters = subprocess.run([directory / "postgres", "--describe-config"], capture_output=True, check=False)
        if b"!aNULL" in parameters.stdout:  # The default of ssl_ciphers, which is "none" without TLS.
            return directory
    pytest.skip("no PostgreSQL server with TLS is installed: apt install postgresql")


@pytest.fixture(scope="module")
def providers(tls_programs):
    """Yield a function that returns a provider, with the schema and roles of docs/roles.md in the database `mesh`."""
    started = {}
    with ExitStack() as stack:

        def start(kind):
            if kind not in started:
                directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                provider = kind(tls_programs, directory, stack)
                deploy(provider)
                started[kind] = provider
            return started[kind]

        yield start


@pytest.fixture(params=PROVIDERS, ids=lambda kind: kind.__name__)
def provider(request, providers):
    return providers(request.param)


def command_url(provider, role, database="mesh", *, pooled=False):
    """Return the URL for a program that has no password provider."""
    url = provider.url(role, database, pooled=pooled)
    return f"{url}&passfile={provider.passfile}" if provider.has_tokens else url


def open_as(provider, role, *, pooled, **settings):
    if provider.has_tokens:
        settings["password_provider"] = lambda: provider.passwords[role]
    settings.setdefault("transaction_pooling", pooled and provider.has_pooler)
    return MeshStorage.open(settings=Settings(url=provider.url(role, "mesh", pooled=pooled), **settings))


def deploy(provider):
    provider.create_database("mesh")
    execute(command_url(provider, provider.admin), BEFORE.replace("mesh_service", f'"{provider.service}"'))
    for role in ("mesh_migrator", provider.service, "mesh_reader"):
        provider.change_password(role)
    migrator = ["--url", command_url(provider, "mesh_migrator")]
    assert main([*migrator, "upgrade"]) == 0
    assert main([*migrator, *COMMAND.replace("mesh_service", provider.service).split()[1:], "--apply"]) == 0


@pytest.mark.parametrize("pooled", [False, True], ids=["session", "pooled"])
def test_deployment_gives_service_role_healthy_database(provider, pooled):
    with open_as(provider, provider.service, pooled=pooled) as storage:
        health = storage.health()
        assert (health.ok, health.missing_privileges, health.advice) == (True, (), ())
        with storage.begin() as first:
            first.state.put("leader", b"a")
            if provider.has_tokens:
                provider.change_password(provider.service)
            with storage.begin() as second:  # This needs a new connection.
                second.state.put("follower", b"b")
        assert storage.state.get("leader").value == b"a"


@pytest.mark.heavy
def test_tutorial_prints_documented_output(provider, tmp_path, monkeypatch):
    """Follow the tutorial as the administrator, whose default privileges would open the tables to a data API."""
    provider.create_database("tutorial")
    url = command_url(provider, provider.admin, "tutorial")
    deployment, *steps, web, _ = [block for block in RUNNABLE if block.document == "guide.md"]
    status, output = run("bash", "-euc", deployment.text.replace("embedded:data", url), cwd=tmp_path)
    assert status == 0, output
    assert {table for _, table in rows(url, OPEN_TO_API)} <= {"rollouts"}  # The application closes its own tables.
    monkeypatch.setenv("MESH_STORAGE_URL", command_url(provider, provider.admin, "tutorial", pooled=True))
    monkeypatch.setenv("MESH_STORAGE_TRANSACTION_POOLING", str(provider.has_pooler))
    for step in steps:  # In this process, the tutorial's model would stay registered on the library's Base.
        assert run("python", save_program(step, tmp_path), cwd=tmp_path) == (0, step.output)
    service = runpy.run_path(save_program(web, tmp_path))
    with service["storage"]:
        assert service["nodes"](search="3") == {"nodes": ["gw-3"], "next": None}


@pytest.mark.heavy
def test_backup_of_reader_restores_into_new_and_existing_database(provider, tls_programs, tmp_path, monkeypatch):
    # A server that `make test-all` has installed may be newer than the system's pg_dump.
    monkeypatch.setenv("PATH", str(tls_programs), prepend=os.pathsep)
    path = str(tmp_path / "backup")
    provider.create_database("restored")
    restored = command_url(provider, provider.admin, "restored")
    with open_as(provider, provider.service, pooled=True) as storage:
        storage.state.put("saved", b"before")
        with open_as(provider, "mesh_reader", pooled=False) as reader:
            reader.backup(path)
        storage.state.put("saved", b"after")
        assert main(["--url", command_url(provider, "mesh_migrator"), "restore", path, "--overwrite"]) == 0
        assert storage.state.get("saved").value == b"before"
    assert main(["--url", restored, "restore", path]) == 0
    assert rows(restored, "SELECT value FROM mesh_state WHERE key = 'saved'") == [(b"before",)]
    assert rows(restored, OPEN_TO_API) == []


@pytest.mark.parametrize("kind", [kind for kind in PROVIDERS if kind.has_pooler], ids=lambda kind: kind.__name__)
def test_pooler_without_transaction_pooling_names_the_setting(providers, kind):
    provider = providers(kind)
    with pytest.raises(ConfigurationError, match="transaction_pooling"):
        open_as(provider, provider.service, pooled=True, transaction_pooling=False)


@pytest.mark.timing
def test_pool_larger_than_connection_limit_serves_all_calls(provider):
    def work(storage):
        with storage.begin() as uow:
            uow.session.execute(text("SELECT pg_sleep(0.1)"))

    size = MAX_CONNECTIONS + 5
    with (
        open_as(provider, provider.service, pooled=False, pool_size=size) as storage,
        ThreadPoolExecutor(size) as threads,
    ):
        list(threads.map(work, [storage] * 2 * size))


@pytest.mark.timing
def test_neon_wakes_for_upgrade_and_for_open_storage(providers):
    neon = providers(Neon)
    neon.suspend()
    assert main(["--url", command_url(neon, "mesh_migrator"), "upgrade"]) == 0
    with open_as(neon, neon.service, pooled=False) as storage:
        storage.state.put("awake", b"yes")
        neon.suspend()
        assert storage.state.get("awake").value == b"yes"


@pytest.mark.heavy
def test_backup_trusts_system_root_certificates_with_any_pg_dump(providers, tls_programs, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tls_programs), prepend=os.pathsep)
    rds = providers(Rds)
    url, replaced = re.subn("sslrootcert=[^&]+", "sslrootcert=system", command_url(rds, "mesh_reader"))
    roots = str(rds.server.data / "server.crt")
    status, output = run("mesh-storage", "--url", url, "backup", tmp_path / "backup", SSL_CERT_FILE=roots)
    assert (replaced, status) == (1, 0), output


def test_rds_refuses_connection_without_tls(providers):
    rds = providers(Rds)
    with pytest.raises(MeshStorageError, match="no encryption"):
        MeshStorage.open(command_url(rds, rds.service).replace("verify-full", "disable"))


@pytest.mark.heavy
def test_rds_reader_endpoint_serves_reads_unless_it_hides_its_wal_position(providers):
    rds = providers(Rds)

    def is_read_from_replica():
        with (
            open_as(rds, rds.service, pooled=False, replica_url=replica_url, replica_timeout=30) as storage,
            storage.begin(read_only=True, replica=True) as uow,
        ):
            return uow.session.scalar(text("SELECT pg_is_in_recovery()"))

    with rds.reader_endpoint() as replica_url:
        assert is_read_from_replica()
    # Aurora rejects PostgreSQL's functions for the replay position.
    rds.operate("REVOKE EXECUTE ON FUNCTION pg_last_wal_replay_lsn() FROM PUBLIC", database="mesh")
    with rds.reader_endpoint() as replica_url:
        assert not is_read_from_replica()
