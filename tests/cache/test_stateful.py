"""A model of two processes that share a cache; every read must return a state that its process is allowed to see."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import datetime, timedelta
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule

from mesh_storage import MeshStorage
from tests.cache.conftest import NEVER, entries_of
from tests.support.both_apis import Open
from tests.support.helpers import Raw
from tests.support.redis_server import RedisServer
from tests.support.state_machines import run_state_machine_as_test

KEYS = ("a", "ab", "b")
QUICK = 0.02
State = dict[str, tuple[int, datetime | None]]

keys = st.sampled_from(KEYS)
processes = st.integers(0, 1)
writers = st.integers(0, 2)
ttls = st.sampled_from([None, timedelta(hours=1), timedelta(hours=2)])


class Machine(RuleBasedStateMachine):
    """Two storages simulate processes that use the cache, and a third simulates a process that only writes.

    The machine records every state of the table and the latest state that each process has seen or written. A read must
    return that state or a later state. With a short `poll`, a read must also not return a state that was replaced
    longer ago than the documented staleness bound.
    """

    storages: list[MeshStorage]
    raw: Raw
    redis: RedisServer
    poll: float

    def __init__(self) -> None:
        super().__init__()
        self.raw.execute("DELETE FROM mesh_runtime_config")
        self.client = self.redis.client
        self.client.flushall()
        self.caches: list[Any] = [each.cached(self.redis.url, poll=self.poll) for each in self.storages[:2]]
        self.states: list[State] = [{}]
        self.replaced: list[float] = []
        self.seen = [0, 0, 0]
        self.value = 0
        self.kept: list[dict[bytes, bytes]] = []

    def teardown(self) -> None:
        for cached in self.caches:
            cached.close()
        self.client.close()

    def commit(self, writer: int, change: Callable[[Any], object]) -> None:
        """Change the table through the given process, and record the new state."""
        with self.storages[writer].begin() as uow:
            change(uow.runtime_config)
        rows = self.raw.execute("SELECT key, value, expires_at FROM mesh_runtime_config").fetchall()
        self.replaced.append(time.monotonic())
        self.states.append({key: (value, expires_at) for key, value, expires_at in rows})
        self.seen[writer] = len(self.states) - 1

    @rule(writer=writers, key=keys, ttl=ttls)
    def put(self, writer: int, key: str, ttl: timedelta | None = None) -> None:
        self.value += 1
        self.commit(writer, lambda config: config.put(key, self.value, ttl=ttl))

    @rule(writer=writers, key=keys, ttl=ttls)
    def touch(self, writer: int, key: str, ttl: timedelta | None) -> None:
        if key in self.states[-1]:
            self.commit(writer, lambda config: config.touch(key, if_version=config.get(key).version, ttl=ttl))

    @rule(writer=writers, key=keys)
    def delete(self, writer: int, key: str) -> None:
        if key in self.states[-1]:
            self.commit(writer, lambda config: config.delete(key))

    @rule()
    def flush(self) -> None:
        self.client.flushall()

    @rule()
    def keep(self) -> None:
        """Save a copy of the Redis contents for `bring_back`."""
        self.kept.append({name: self.client.get(name) for name in self.client.scan_iter()})

    @rule(number=st.integers(0, 9), some=st.sets(st.integers(0, 9)))
    def bring_back(self, number: int, some: set[int]) -> None:
        """Restore some saved Redis entries, simulating a restart with old data or a late cache fill."""
        if self.kept:
            for place, (name, entry) in enumerate(self.kept[number % len(self.kept)].items()):
                if place % 10 not in some:
                    self.client.set(name, entry)

    @rule(process=processes)
    def lose_redis(self, process: int) -> None:
        """Make a process treat Redis as unavailable until `find_redis` runs."""
        entries_of(self.caches[process])._next = float("inf")

    @rule(process=processes)
    def find_redis(self, process: int) -> None:
        entries_of(self.caches[process])._next = float("-inf")

    @rule()
    def wait(self) -> None:
        if self.poll == QUICK:
            time.sleep(QUICK + 0.1)

    @rule(process=processes, key=keys)
    def find(self, process: int, key: str) -> None:
        def read(config: Any) -> Any:
            found = config.find(key)
            return found and (found.value, found.expires_at)

        self.check(process, read, lambda state: state.get(key))

    @rule(process=processes, prefix=st.sampled_from(["", "a", "b", "c"]))
    def all(self, process: int, prefix: str) -> None:
        self.check(
            process,
            lambda config: config.all(prefix),
            lambda state: {key: value for key, (value, _) in state.items() if key.startswith(prefix)},
        )

    def check(self, process: int, read: Callable[[Any], Any], of: Callable[[State], Any]) -> None:
        """Check a read's result, and record the earliest table state that could have produced it."""
        in_time = time.monotonic() - self.poll - 0.1
        oldest = max([self.seen[process], *(n for n, at in enumerate(self.replaced, 1) if at <= in_time)])
        found = read(self.caches[process].runtime_config)
        possible = [n for n in range(oldest, len(self.states)) if of(self.states[n]) == found]
        assert possible, (found, [of(state) for state in self.states[oldest:]])
        self.seen[process] = possible[0]


@pytest.fixture(params=[QUICK, NEVER])
def machine(
    request: pytest.FixtureRequest, open_storage: Open, mesh_storage_url: str, raw: Any, redis: RedisServer
) -> Iterator[type[Machine]]:
    with ExitStack() as stack:
        storages = [stack.enter_context(open_storage(mesh_storage_url)) for _ in range(3)]
        parts = {"storages": storages, "raw": raw, "redis": redis, "poll": request.param}
        yield type("Here", (Machine,), parts)


def test_cached_reads_stay_within_staleness_bounds_under_random_operations(machine: type[Machine]) -> None:
    usual = settings(max_examples=10, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck))
    run_state_machine_as_test(machine, settings=usual)


def test_cached_reads_stay_monotonic_after_read_that_bypassed_redis(machine: type[Machine]) -> None:
    here = machine()
    here.put(0, "a")
    here.find(0, "a")
    here.put(2, "a")
    here.lose_redis(0)
    here.find(0, "a")
    here.find_redis(0)
    here.find(0, "a")


def test_cached_reads_stay_monotonic_after_entry_from_another_process(machine: type[Machine]) -> None:
    here = machine()
    for _ in range(2):
        here.put(0, "a")
        here.find(0, "a")
        here.find(1, "a")
        here.all(1, "")
