"""The client's tasks that depend on sockets, processes and files work on every operating system."""

import asyncio
import hashlib
import json
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import (
    ConfigurationError,
    Manifest,
    MeshStorage,
    Message,
    StorageTimeoutError,
    UnavailableError,
    backup,
    topology,
)
from mesh_storage.aio import AsyncMeshStorage
from tests.postgres import conftest as postgres
from tests.support.helpers import END_OTHER_SESSIONS, node
from tests.support.platforms import IS_POSIX
from tests.support.postgres_servers import unused_port

opens = postgres.opens
on_windows = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
LINE_ENDINGS = "lf\n crlf\r\n cr\r ctrl-z\x1a Zürich 東京\r\n"


@pytest.fixture
def storage(opens, mesh_storage_url):
    with opens(mesh_storage_url) as opened:
        yield opened


def command(url, *arguments):
    return [sys.executable, "-m", "mesh_storage", "--url", url, *arguments]


def test_long_poll_receives_command_and_stores_its_result(storage):
    with ThreadPoolExecutor() as threads:
        poll = threads.submit(storage.messages.claim, "gw-1", wait=30)
        storage.messages.send(Message(id="m", from_node="api", to_node="gw-1", content=b"reboot"))
        [delivery] = poll.result()
    storage.messages.ack(delivery, result=b"done")
    assert [result.result for result in storage.messages.results("m")] == [b"done"]


@pytest.mark.timing
def test_timeout_cancels_the_statement(storage):
    with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.3) as uow:
        uow.session.execute(text("SELECT pg_sleep(60)"))
    assert storage.nodes.count() == 0


def test_pool_replaces_idle_connection_that_the_server_closed(storage, raw):
    storage.state.put("k", b"1")
    raw.execute(END_OTHER_SESSIONS)
    assert storage.state.get("k").value == b"1"


def test_connection_skips_host_that_refuses(opens, mesh_storage_url):
    server = psycopg.conninfo.conninfo_to_dict(mesh_storage_url)
    closed = unused_port()
    with pytest.raises(UnavailableError, match="No connection"), opens(f"postgresql://127.0.0.1:{closed}/mesh"):
        pass
    hosts = {"host": f"127.0.0.1,{server['host']}", "port": f"{closed},{server.get('port', 5432)}"}
    login = {"user": server.get("user"), "password": server.get("password"), "database": server["dbname"]}
    with opens("postgresql://", **hosts, **login) as storage:
        assert storage.nodes.count() == 0


def test_ctrl_c_ends_a_long_poll(mesh_storage):
    main = threading.main_thread().ident
    interrupt = partial(signal.pthread_kill, main) if IS_POSIX else signal.raise_signal
    threading.Timer(0.5, interrupt, [signal.SIGINT]).start()
    with pytest.raises(KeyboardInterrupt):
        mesh_storage.messages.claim("gw-1", wait=300)  # This is longer than the test may take.
    assert mesh_storage.nodes.count() == 0


def test_waits_of_a_year_are_accepted(mesh_storage):
    year = timedelta(days=365)
    stop = threading.Event()
    with mesh_storage.lease("leader", b"a", ttl=year) as lease, mesh_storage.begin(timeout=year, lease=lease) as uow:
        uow.state.put("k", b"1")
    mesh_storage.every("yearly", year, lambda _uow: stop.set(), stop=stop)
    assert mesh_storage.state.get("k").value == b"1"


@pytest.mark.heavy
@pytest.mark.parametrize("path", ["repository", "session"])
def test_large_value_is_stored_and_read_back(storage, path):
    value = hashlib.sha256().digest() * (2**26 // 32)
    with storage.begin() as uow:
        uow.state.put("large", value if path == "repository" else b"")
        if path == "session":
            uow.session.execute(text("UPDATE mesh_state SET value = :value"), {"value": value})
    assert storage.state.get("large").value == value


@pytest.mark.one_server
def test_backup_keeps_line_endings_and_non_ascii_names(mesh_storage, raw, mesh_storage_databases, tmp_path):
    raw.execute(f"""CREATE TABLE "größen" (note text DEFAULT '{LINE_ENDINGS}'); INSERT INTO "größen" DEFAULT VALUES""")
    mesh_storage.runtime_config.put("banner", LINE_ENDINGS)
    path = tmp_path / "nächtliche Sicherung"
    manifest = mesh_storage.backup(path, tables=["größen"])
    assert "dump/toc.dat" in manifest.files  # Any other separator would make the backup unusable on Linux.
    with mesh_storage_databases.fresh(with_schema=False) as url:
        backup.restore(url, path)
        with MeshStorage.open(url) as restored, psycopg.connect(url) as connection:
            assert restored.runtime_config.get("banner").value == LINE_ENDINGS
            connection.execute('INSERT INTO "größen" DEFAULT VALUES')
            assert connection.execute('SELECT note FROM "größen"').fetchall() == [(LINE_ENDINGS,)] * 2


@pytest.mark.heavy
def test_export_to_a_pipe_imports_unchanged(mesh_storage, mesh_storage_url):
    mesh_storage.nodes.add(node("Zürich 東京"))
    exported = subprocess.run(command(mesh_storage_url, "export"), capture_output=True, check=True).stdout
    assert exported.decode() == topology.export_text(mesh_storage).text
    importing = command(mesh_storage_url, "--json", "import", "-", "--format", "csv")
    answer = subprocess.run(importing, input=exported, capture_output=True, check=True).stdout
    assert json.loads(answer)["nodes"] == {"added": 0, "changed": 0, "unchanged": 1}


def test_command_ends_quietly_when_its_reader_is_gone(mesh_storage_url):
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command(mesh_storage_url, "schema"), **pipes) as process:
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == (b"", 0)


@on_windows
@pytest.mark.parametrize("lazy", [False, True])
def test_proactor_loop_is_rejected_with_the_remedy(mesh_storage_url, lazy):
    async def count():
        async with await AsyncMeshStorage.open(mesh_storage_url, lazy=lazy) as storage:
            return await storage.nodes.count()

    with (
        asyncio.Runner(loop_factory=asyncio.ProactorEventLoop) as runner,
        pytest.raises(ConfigurationError, match=r"loop_factory=asyncio\.SelectorEventLoop"),
    ):
        runner.run(count())
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        assert runner.run(count()) == 0


@on_windows
@pytest.mark.parametrize("url", ["memory:", "embedded:", "embedded:data", None])
def test_bundled_server_is_rejected_with_the_remedy(url):
    with pytest.raises(ConfigurationError, match=r"does not run on Windows.*MESH_STORAGE_URL"):
        MeshStorage.open(url)


@on_windows
def test_verified_backup_is_kept_although_it_cannot_be_verified(mesh_storage, tmp_path):
    with pytest.raises(ConfigurationError, match="the backup is complete"):
        mesh_storage.backup(tmp_path / "backup", verify=True)
    assert Manifest.read(tmp_path / "backup.unverified").files
