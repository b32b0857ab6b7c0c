"""Helpers for tests in which only a notification can wake a reader in time."""

import threading

import pytest

from tests.support.processes import eventually

RARELY = 60
SOON = 20
LISTENERS = "FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle' AND query LIKE 'LISTEN%'"
_IS_QUIET = """
    SELECT bool_and(state = 'idle' AND state_change < clock_timestamp() - interval '100 ms')
    FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend'
        AND pid <> pg_backend_pid()
"""


@pytest.fixture
def url(mesh_storage_url, monkeypatch):
    monkeypatch.setattr("mesh_storage._postgres.notifier._CHECK_S", RARELY)  # LISTEN must remain the last query.
    return mesh_storage_url


def find_listener(raw):
    assert eventually(lambda: raw.execute(f"SELECT pid {LISTENERS}").fetchone())
    return raw.execute(f"SELECT pid {LISTENERS}").fetchone()[0]


def wait_until_asleep(raw):
    """Wait until the readers listen, and have run the queries that follow their LISTEN."""
    find_listener(raw)
    assert eventually(lambda: raw.execute(_IS_QUIET).fetchone() == (True,))


def has_thread():
    return any(thread.name == "mesh_storage notify" for thread in threading.enumerate())
