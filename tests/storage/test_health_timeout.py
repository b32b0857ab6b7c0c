"""A caller can raise the time limit of a health check, which a distant server exceeds."""

import threading
from contextlib import contextmanager

import pytest

from mesh_storage import StorageTimeoutError, health
from mesh_storage.cli import Exit
from tests.cli import conftest
from tests.support import both_apis
from tests.support.helpers import refused
from tests.support.tcp_proxy import relayed

call = conftest.call


@pytest.fixture
def relay(mesh_storage_url, tmp_path, monkeypatch):
    monkeypatch.setattr(health, "TIMEOUT_S", 0.05)
    with relayed(mesh_storage_url, tmp_path) as relay:
        yield relay


@contextmanager
def delayed(relay):
    relay.cut()
    timer = threading.Timer(0.6, relay.mend)
    timer.start()
    yield
    timer.join()


@pytest.mark.timing
@both_apis.without_pooler
def test_health_waits_for_its_timeout(open_storage, relay):
    with open_storage(relay.url) as storage:
        with delayed(relay):
            assert isinstance(storage.health().error, StorageTimeoutError)
        with delayed(relay):
            assert storage.health(timeout=30).ok
        with refused("timeout"):
            storage.health(timeout=0)


@pytest.mark.timing
def test_health_command_names_and_accepts_the_flag(call, relay):
    with delayed(relay):
        status, answer, _ = call("health", "--json", "--url", relay.url)
    assert (status, "raise --timeout" in answer["message"]) == (Exit.UNAVAILABLE, True)
    with delayed(relay):
        assert call("health", "--timeout", 30, "--url", relay.url)[0] == Exit.OK
    assert call("health", "--timeout", 0, "--url", relay.url)[0] == Exit.USAGE
