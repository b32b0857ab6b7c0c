"""`password_provider` supplies the password of every connection, on servers whose password really changes."""

import asyncio
import logging
import os
import secrets
import subprocess
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from alembic import command
from pydantic import SecretStr
from sqlalchemy import text

from mesh_storage import (
    ConfigurationError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    Settings,
    UnavailableError,
    backup,
    schema,
)
from mesh_storage.aio import AsyncMeshStorage
from tests.schema.alembic_environment import Environment
from tests.support.helpers import occupied
from tests.support.postgres_servers import execute, new_replication
from tests.support.processes import eventually, holds_in_a_child
from tests.telemetry.recorder import Recorder

TOKEN_START = "token-"  # noqa: S105 - marks the passwords in any output


class Account:
    """A role with its own database. Every change of its password also ends its sessions."""

    def __init__(self, servers):
        self.servers = servers
        self.name = f"iam_{secrets.token_hex(4)}"
        self.url = self.url_of(servers.primary)
        execute(servers.primary, f"CREATE ROLE {self.name} LOGIN")
        execute(servers.primary, f"CREATE DATABASE {self.name} OWNER {self.name}")
        self.rotate()

    def url_of(self, server):
        return f"postgresql://{self.name}@127.0.0.1:{server.port}/{self.name}"

    def settings(self, provider):
        return Settings(url=SecretStr(self.url), password_provider=provider)

    def read_token(self):
        return self.token

    def issue_token(self):
        """Return a password that is valid only until the next call."""
        self.token = f"{TOKEN_START}{secrets.token_hex(500)}&a=%2F+ '\\"  # As long and as odd as an IAM token.
        quoted = self.token.replace("'", "''")
        execute(self.servers.primary, f"ALTER ROLE {self.name} PASSWORD '{quoted}'")
        return self.token

    def rotate(self):
        self.issue_token()
        self.servers.await_replay()
        for server in (self.servers.primary, *self.servers.standbys):
            execute(
                server, f"SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE usename = '{self.name}'"
            )


@pytest.fixture(scope="module")
def servers(programs):
    with new_replication(programs, standbys=1) as replication:
        yield replication


@pytest.fixture
def empty(servers, caplog):
    caplog.set_level(logging.DEBUG)
    yield Account(servers)
    assert not [record for record in caplog.get_records("call") if TOKEN_START in f"{vars(record)}{record.exc_text}"]


@pytest.fixture
def account(empty):
    schema.upgrade(empty.settings(empty.read_token))
    empty.servers.await_replay()
    return empty


@pytest.mark.heavy
@pytest.mark.usefixtures("frequent_renewals")
def test_pool_replica_lease_and_gauges_follow_a_changing_password(opens, account):
    recorder = Recorder()
    options = {"password_provider": account.read_token, "replica_url": account.url_of(account.servers.standbys[0])}
    with (
        opens(account.url, recorder.telemetry(statistics=True), password="outdated", **options) as storage,  # noqa: S106
        storage.lease("leader", b"a", ttl=600) as lease,
    ):

        def reads_from_replica():
            with storage.begin(read_only=True, replica=True) as uow:
                return uow.session.scalar(text("SELECT pg_is_in_recovery()"))

        def expiry():
            [(latest,)] = storage.run(
                lambda uow: uow.session.execute(text("SELECT max(expires_at) FROM mesh_state")).all()
            )
            return latest

        for _ in range(2):
            account.rotate()
            before = expiry()
            assert eventually(lambda before=before: expiry() > before)
            with storage.begin(lease=lease) as uow:
                uow.state.put("k", b"")
            assert eventually(reads_from_replica)
            assert eventually(lambda: bool(recorder.points("mesh_storage.changes.length")))
        assert TOKEN_START not in storage.url + repr(storage) + str(storage.health())


@pytest.mark.heavy
def test_provider_receives_the_arguments_that_it_requires(account):
    asked = set()
    standby = account.servers.standbys[0]

    def provider(user, *, host, port, region="eu"):
        asked.add((user, host, port, region))
        return SecretStr(account.token + "\n")

    settings = Settings(url=SecretStr(account.url), replica_url=account.url_of(standby), password_provider=provider)
    with MeshStorage.open(settings=settings) as storage:
        assert storage.health().replicas[0].connected
    assert asked == {(account.name, "127.0.0.1", server.port, "eu") for server in (account.servers.primary, standby)}


@pytest.mark.heavy
def test_backup_and_restore_fetch_a_password_for_each_connection_and_program(opens, account, tmp_path, monkeypatch):
    arguments = []
    popen = subprocess.Popen
    monkeypatch.setattr(
        subprocess, "Popen", lambda given, **options: arguments.append(given) or popen(given, **options)
    )

    def expire(_progress):
        account.issue_token()

    with opens(account.url, password_provider=account.issue_token) as storage:
        storage.state.put("k", b"1")
        storage.backup(tmp_path / "backup")
    target = Account(account.servers)
    backup.restore(target.settings(target.issue_token), tmp_path / "backup", progress=expire)
    with MeshStorage.open(settings=target.settings(target.issue_token)) as restored:
        assert restored.state.get("k").value == b"1"
    assert "pg_dump" in str(arguments)
    assert TOKEN_START not in " ".join(str(word) for words in arguments for word in words)


@pytest.mark.heavy
@pytest.mark.parametrize("source", ["settings", "alembic.ini"])
def test_application_migrations_use_the_provider(empty, tmp_path, source):
    url = {"url": empty.url} if source == "settings" else {}
    environment = Environment(tmp_path, settings=Settings(**url, password_provider=empty.issue_token))
    environment.revise("op.create_table('tickets', sa.Column('id', sa.Integer))")
    config = environment.config()
    config.set_main_option("sqlalchemy.url", "postgresql://127.0.0.1:1/unused" if url else empty.url)
    command.upgrade(config, "head")
    with MeshStorage.open(settings=empty.settings(empty.issue_token)) as storage, storage.begin() as uow:
        assert uow.session.scalar(text("SELECT count(*) FROM tickets")) == 0


def test_run_migrations_rejects_the_provider_as_its_own_argument(empty, tmp_path):
    with pytest.raises(InvalidInputError, match=r"settings=Settings\(password_provider"):
        Environment(tmp_path, password_provider=empty.read_token).upgrade(empty.url)


@pytest.mark.heavy
def test_command_line_reads_a_changing_password_from_the_passfile(account, tmp_path, monkeypatch):
    passfile = tmp_path / "pgpass"
    passfile.touch(0o600)
    monkeypatch.setenv("PGPASSFILE", str(passfile))
    for arguments in (["health"], ["backup", tmp_path / "backup"]):
        escaped = account.issue_token().replace("\\", "\\\\")
        passfile.write_text(f"*:*:*:{account.name}:{escaped}\n")
        done = subprocess.run([sys.executable, "-m", "mesh_storage", "--url", account.url, *arguments], check=False)
        assert done.returncode == 0


def test_provider_is_left_out_of_serialized_settings():
    settings = Settings(password_provider=partial(str, f"{TOKEN_START}1"))
    assert TOKEN_START not in settings.model_dump_json() + repr(settings) + str(Settings.model_json_schema())


@pytest.mark.heavy
def test_slow_provider_does_not_block_the_event_loop(account):
    async def count():
        loop = asyncio.get_running_loop()

        def provider():  # This would deadlock on the loop's own thread.
            return asyncio.run_coroutine_threadsafe(asyncio.sleep(0, account.token), loop).result(3)

        async with AsyncMeshStorage.open(settings=account.settings(provider)) as storage:
            return await storage.nodes.count()

    assert asyncio.run(count()) == 0


@pytest.mark.heavy
@pytest.mark.parametrize("failure", [TimeoutError("quotes a secret"), None, "", b"token-", "token-\0", "hangs"])
def test_failure_of_provider_is_retryable(opens, account, failure):
    outcomes = []
    released = threading.Event()

    def provider():
        outcome = outcomes.pop() if outcomes else account.token
        if isinstance(outcome, Exception):
            raise outcome
        return released.wait() if outcome == "hangs" else outcome

    with opens(account.url, password_provider=provider, connect_timeout=2) as storage:
        outcomes.append(failure)
        with pytest.raises(UnavailableError, match="password_provider") as raised, storage.begin() as uow:
            uow.state.count()
        released.set()
        assert (raised.value.retryable, raised.value.committed) == (True, "no")
        assert "secret" not in str(raised.value)
        assert raised.value.__cause__ is (failure if isinstance(failure, Exception) else None)
        outcomes.append(failure if failure != "hangs" else None)
        assert storage.run(lambda uow: uow.nodes.count()) == 0


@pytest.mark.heavy
def test_rejected_password_is_retryable_and_in_no_stack_frame(opens, account):
    outdated = partial(str, account.token)
    account.rotate()
    with pytest.raises(UnavailableError, match="authentication failed") as raised:
        opens(account.url, password_provider=outdated).__enter__()
    assert raised.value.retryable
    frames = traceback.TracebackException.from_exception(raised.value, capture_locals=True).stack
    assert not [frame for frame in frames if "tests" not in frame.filename and TOKEN_START in str(frame.locals)]


@pytest.mark.parametrize(
    ("provider", "advice"),
    [("app.auth:token", "PGPASSFILE"), (asyncio.sleep, "must not be async"), (lambda region: region, "host, port")],
)
def test_unusable_provider_is_rejected(provider, advice):
    with pytest.raises(ConfigurationError, match=f"'password_provider'.*{advice}"):
        Settings(password_provider=provider)


@pytest.mark.heavy
@pytest.mark.parametrize("hangs", [False, True])
def test_calls_share_an_open_connection_while_the_provider_fails(opens, account, hangs):
    works = threading.Event()
    works.set()

    def provider():
        if not works.wait(None if hangs else 0):
            raise OSError
        return account.token

    def read(_):
        with storage.begin() as uow:
            return uow.nodes.count()

    with opens(account.url, password_provider=provider, pool_size=4, connect_timeout=600) as storage:
        read(0)
        works.clear()
        try:
            with ThreadPoolExecutor(8) as threads:
                assert list(threads.map(read, range(200), timeout=60)) == [0] * 200
        finally:
            works.set()
        with occupied(storage), occupied(storage), occupied(storage), storage.begin() as fourth:
            assert fourth.nodes.count() == 0


@pytest.mark.heavy
@pytest.mark.parametrize("hangs", [False, True])
def test_failing_provider_is_not_called_for_each_request(opens, account, hangs):
    works = threading.Event()
    works.set()
    calls = []

    def provider():
        calls.append(None)
        if not works.wait(None if hangs else 0):
            raise OSError
        return account.token

    with opens(account.url, password_provider=provider) as storage:
        works.clear()
        for _ in range(100):
            with pytest.raises(MeshStorageError), storage.begin(timeout=0.1) as uow:
                uow.state.count()
        works.set()
        assert len(calls) < 20
        assert storage.with_options(within=30).nodes.count() == 0


def test_forked_child_calls_a_provider_that_failed_in_its_parent(account):
    parent = os.getpid()
    fails = threading.Event()

    def provider():
        if fails.is_set() and os.getpid() == parent:
            raise OSError
        return account.token

    def read():
        with storage.begin(timeout=10) as uow:
            return uow.state.count() == 0

    with MeshStorage.open(settings=account.settings(provider)) as storage:
        fails.set()
        for _ in range(10):
            with pytest.raises(MeshStorageError):
                read()
        assert holds_in_a_child(read)
