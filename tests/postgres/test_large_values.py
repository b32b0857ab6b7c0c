"""Values up to the documented size are stored, and larger input is rejected before it is expanded."""

import hashlib
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest
import sqlalchemy as sa

from mesh_storage import InvalidInputError, StorageTimeoutError
from mesh_storage._postgres.adapters import large_sends
from tests.support.both_apis import opener
from tests.support.platforms import needs_linux
from tests.support.processes import ROOT, frozen

MIB = 2**20
BACKEND_PID = sa.text("SELECT pg_backend_pid()")


@pytest.fixture(params=["sync", "asyncio"])
def storage(request, mesh_storage_url):
    with opener(request.param) as opens, opens(mesh_storage_url) as opened:
        yield opened


@contextmanager
def counting_writes(monkeypatch, pid):
    """Yield a list that receives an entry for each write of a sending thread.

    The server is suspended until the thread starts. If it read as fast as the client writes, the socket would never
    fill up, and no thread would be needed.
    """
    calls = []
    original = large_sends._flush_without_gil

    def counted(pgconn):
        suspension.close()
        flush = original(pgconn)
        return lambda: calls.append(None) or flush()

    monkeypatch.setattr(large_sends, "_flush_without_gil", counted)
    with ExitStack() as suspension:
        suspension.enter_context(frozen(pid))
        yield calls


@pytest.mark.heavy
def test_value_of_the_maximum_size_is_stored_and_read_back(storage):
    value = hashlib.sha256().digest() * (256 * MIB // 32)
    storage.run(lambda uow: uow.state.put("large", value))
    assert storage.run(lambda uow: uow.state.get("large").value == value)


@pytest.mark.parametrize("path", ["first", "prepared", "session", "executemany"])
def test_large_statement_is_sent_in_a_few_writes(storage, monkeypatch, path):
    value = bytes(24 * MIB)
    with storage.begin() as uow:
        if path != "first":
            uow.state.put_many({"a": b"", "b": b""})
            uow.state.put("a", b"small")
        with counting_writes(monkeypatch, uow.session.scalar(BACKEND_PID)) as flushes:
            if path in ("first", "prepared"):
                uow.state.put("a", value)
            else:
                rows = [{"name": key, "new": value} for key in ("a" if path == "session" else "ab")]
                uow.session.execute(sa.text("UPDATE mesh_state SET value = :new WHERE key = :name"), rows)
        assert uow.state.get("a").value == value
    assert 1 <= len(flushes) < 30  # A non-blocking socket needs more than 100 writes for a value of this size.


@pytest.mark.timing
def test_timeout_aborts_large_send_when_server_stops_reading(storage, monkeypatch):
    started = []
    original = large_sends._flush_without_gil
    monkeypatch.setattr(large_sends, "_flush_without_gil", lambda pgconn: started.append(None) or original(pgconn))

    def put(uow):
        with frozen(uow.session.scalar(BACKEND_PID)):
            uow.state.put("large", bytes(64 * MIB))

    with pytest.raises(StorageTimeoutError, match="did not respond"), storage.begin(timeout=2) as uow:
        put(uow)
    assert started
    assert storage.run(lambda uow: uow.state.find("large")) is None


def test_timeout_aborts_large_send_in_the_blocking_mode_that_windows_needs(storage, monkeypatch):
    for api in ("sync", "aio"):
        monkeypatch.setattr(f"mesh_storage.{api}._postgres.connection.LIBPQ_SPLITS_WRITES", True)
    monkeypatch.setattr(large_sends, "_flush_without_gil", None)  # The other way of sending must not be needed.
    value = bytes(32 * MIB)
    storage.run(lambda uow: uow.state.put("large", value))
    with (
        pytest.raises(StorageTimeoutError, match="did not respond"),
        storage.begin(timeout=2) as uow,
        frozen(uow.session.scalar(BACKEND_PID)),
    ):
        uow.state.put("large", value + b"more")
    assert storage.state.get("large").value == value


@pytest.mark.heavy
@needs_linux("/proc and RLIMIT_AS")
def test_oversized_input_is_rejected_under_a_memory_and_cpu_limit(mesh_storage_url):
    command = [sys.executable, "-m", "tests.postgres.oversized_input", mesh_storage_url]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("rejected") == 28


@pytest.mark.parametrize("bits", [14_300, 100_000, 30_000_000])
def test_json_integer_with_too_many_digits_is_rejected_before_it_is_encoded(storage, monkeypatch, bits):
    monkeypatch.delattr("mesh_storage._postgres.jsonb.to_json")
    with pytest.raises(InvalidInputError, match="an integer with too many digits"):
        storage.runtime_config.put("k", {"numbers": [1.5, -1 << bits]})
