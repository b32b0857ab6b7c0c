"""A copy built from the change feed must equal the table at every snapshot, for any writers and commit order.

These tests use only the sync API, because the async API sends the same statements.
"""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from mesh_storage import Batch, MeshStorage
from tests.support.helpers import undone
from tests.support.state_machines import run_state_machine_as_test

SECONDS = float(os.environ.get("MESH_STORAGE_TEST_WATCH_SECONDS", "6"))
UPSERT = "INSERT INTO mesh_state (key, value) VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET value = excluded.value"


class Follower:
    """A copy of the `state` table that validates and applies batches of changes."""

    def __init__(self) -> None:
        self.copy: dict[str, bytes] = {}
        self.seen: set[tuple[str, int]] = set()
        self.cursor: str | None = None

    def apply(self, batch: Batch) -> None:
        changes = {(change.key, change.version) for change in batch.changes}
        assert len({key for key, _ in changes}) == len(batch.changes)
        assert not changes & self.seen, "the same change twice"
        self.seen |= changes
        for change in batch.changes:
            if change.entry is None:
                self.copy.pop(change.key, None)
            else:
                assert change.entry.version == change.version
                self.copy[change.key] = change.entry.value
        self.cursor = batch.cursor


class Writers:
    """Concurrent writers that perform many kinds of write as fast as possible."""

    RARE = ("several", "nothing", "savepoint", "late", "delete", "sql")

    def __init__(self, storage: MeshStorage, url: str) -> None:
        self.storage, self.url = storage, url
        self.stop = threading.Event()
        self.written = 0

    def work(self, seed: int) -> None:
        chance = random.Random(seed)
        while not self.stop.is_set():
            how = chance.choice(["put"] * 8 + [*self.RARE])
            self.write(how, [f"{chance.randrange(40):02}" for _ in range(3)], chance.randbytes(4))
            self.written += 1

    def write(self, how: str, keys: list[str], value: bytes) -> None:
        key = keys[0]
        if how == "sql":
            with psycopg.connect(self.url) as connection:
                connection.execute(UPSERT, [key, value])
            return
        with self.storage.unit_of_work() as uow:
            if how == "several":
                uow.state.put_many(dict.fromkeys(keys, value))
            elif how == "delete":
                uow.state.delete_prefix(key)
            elif how == "savepoint":
                with undone(uow):
                    uow.state.put(key, value)
            else:
                uow.state.put(key, value)
            if how == "late":
                self.stop.wait(value[0] / 1000)
            if how != "nothing":
                uow.commit()


@pytest.mark.heavy
def test_watch_neither_loses_nor_repeats_changes_with_eight_concurrent_writers(
    mesh_storage: MeshStorage, mesh_storage_url: str
) -> None:
    """A follower that is stopped and resumed from its cursor must equal the table at each checked snapshot."""
    chance = random.Random(7)
    follower, checked, restarts = Follower(), 0, 0
    with psycopg.connect(mesh_storage_url) as foreign, ThreadPoolExecutor(8) as threads:
        # This transaction has a transaction id and stays open for the whole test.
        foreign.execute("SELECT pg_current_xact_id()")
        writers = Writers(mesh_storage, mesh_storage_url)
        running = [threads.submit(writers.work, seed) for seed in range(8)]
        try:
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                # Apply batches from `watch` until a random restart.
                for batch in mesh_storage.watch("state", after=follower.cursor, poll=0.01):
                    follower.apply(batch)
                    if chance.random() < 0.2:
                        restarts += 1
                        break
                # Read the changes and the table from the same snapshot.
                with mesh_storage.begin(read_only=True, isolation="repeatable read") as uow:
                    batch = uow.changes.since(follower.cursor, ["state"])
                    table = {entry.key: entry.value for entry in uow.state.stream()}
                follower.apply(batch)
                assert follower.copy == table
                checked += 1
        finally:
            writers.stop.set()
            for each in running:
                each.result()
        with mesh_storage.begin(read_only=True, isolation="repeatable read") as uow:
            follower.apply(uow.changes.since(follower.cursor, ["state"]))
            assert follower.copy == {entry.key: entry.value for entry in uow.state.stream()}
            assert {(entry.key, entry.version) for entry in uow.state.stream()} <= follower.seen
    assert checked > SECONDS
    assert restarts
    assert writers.written > 100


# Interleaved transactions


class Interleaved(RuleBasedStateMachine):
    """A state machine that interleaves transactions and tracks the committed data in a model."""

    CONNECTIONS = 3

    def __init__(self, storage: MeshStorage, url: str) -> None:
        super().__init__()
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("DELETE FROM mesh_state")
        self.storage = storage
        self.connections = [psycopg.connect(url) for _ in range(self.CONNECTIONS)]
        self.pending: list[dict[str, bytes | None]] = [{} for _ in self.connections]
        self.committed: dict[str, bytes] = {}
        self.follower = Follower()
        with storage.begin(read_only=True) as uow:
            self.follower.apply(uow.changes.since(None, ["state"]))
        self.changed: set[str] = set()

    def free(self, number: int, key: str) -> bool:
        """Return whether no other transaction has locked the key."""
        return not any(key in pending for other, pending in enumerate(self.pending) if other != number)

    @rule(number=st.integers(0, CONNECTIONS - 1), key=st.sampled_from("abcd"), value=st.binary(max_size=2))
    def write(self, number: int, key: str, value: bytes) -> None:
        if self.free(number, key):
            self.connections[number].execute(UPSERT, [key, value])
            self.pending[number][key] = value

    @rule(number=st.integers(0, CONNECTIONS - 1), key=st.sampled_from("abcd"))
    def delete(self, number: int, key: str) -> None:
        there = self.pending[number].get(key, self.committed.get(key))
        if self.free(number, key) and there is not None:
            self.connections[number].execute("DELETE FROM mesh_state WHERE key = %s", [key])
            self.pending[number][key] = None

    @rule(number=st.integers(0, CONNECTIONS - 1), key=st.sampled_from("abcd"))
    def undo_to_a_savepoint(self, number: int, key: str) -> None:
        if self.free(number, key):
            connection = self.connections[number]
            connection.execute("SAVEPOINT s")
            connection.execute("INSERT INTO mesh_state (key, value) VALUES (%s, '') ON CONFLICT DO NOTHING", [key])
            connection.execute("ROLLBACK TO s")
            self.pending[number].setdefault("", None)  # The empty key records that the transaction has started.

    @rule(number=st.integers(0, CONNECTIONS - 1))
    def commit(self, number: int) -> None:
        self.connections[number].commit()
        for key, value in self.pending[number].items():
            if key:
                self.changed.add(key)
                self.committed.pop(key, None)
                if value is not None:
                    self.committed[key] = value
        self.pending[number] = {}

    @rule(number=st.integers(0, CONNECTIONS - 1))
    def roll_back(self, number: int) -> None:
        self.connections[number].rollback()
        self.pending[number] = {}

    @rule()
    def look(self) -> None:
        with self.storage.begin(read_only=True) as uow:
            batch = uow.changes.since(self.follower.cursor, ["state"])
        assert {change.key for change in batch.changes} == self.changed
        self.follower.apply(batch)
        assert self.follower.copy == self.committed
        self.changed.clear()

    def teardown(self) -> None:
        for connection in self.connections:
            connection.close()


@pytest.mark.heavy
def test_change_feed_matches_committed_data_for_any_transaction_interleaving(
    mesh_storage: MeshStorage, mesh_storage_url: str
) -> None:
    run_state_machine_as_test(
        lambda: Interleaved(mesh_storage, mesh_storage_url),
        settings=settings(
            max_examples=40, stateful_step_count=30, deadline=None, suppress_health_check=list(HealthCheck)
        ),
    )
