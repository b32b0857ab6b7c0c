"""Tests of mirrors (consistent in-memory copies of tables) with the sync API, the async API and a pooler."""

import pickle
import tempfile
import threading
import time
import tracemalloc
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from multiprocessing import get_context
from operator import setitem
from typing import Any

import pytest

from mesh_storage import ClosedError, MeshStorage, MeshStorageError, Node, Route, RoutingEntry
from tests.support import both_apis
from tests.support.both_apis import Open, without_pooler
from tests.support.helpers import END_OTHER_SESSIONS, POLL, Raw, refused
from tests.support.processes import eventually

# Shared fixtures
storage = both_apis.storage

MANY = 1500
"""A row count that exceeds the size of a single batch."""
COMPACT = "UPDATE mesh_changes_epoch SET epoch = gen_random_uuid()"
TRUNCATE = "TRUNCATE mesh_runtime_config"


def put(storage: MeshStorage, **routes: Any) -> None:
    with storage.begin() as uow:
        uow.routing_table.put_many(routes)


def via_of(routes: Mapping[str, RoutingEntry]) -> Any:
    return routes["a"].route["via"]


@contextmanager
def reading(look: Callable[[], object]) -> Generator[None]:
    """Call `look` repeatedly in another thread until the `with` block ends."""
    over = threading.Event()

    def read() -> None:
        while not over.is_set():
            look()

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(read)
        try:
            yield
        finally:
            over.set()
        done.result(30)


def test_mirror_keeps_updating_while_connection_pool_is_exhausted(open_storage: Open, mesh_storage_url: str) -> None:
    with (
        open_storage(mesh_storage_url, pool_size=1, pool_timeout=0.1) as storage,
        open_storage(mesh_storage_url) as another,
        storage.mirror("routing_table", poll=POLL) as mirror,
    ):
        watched = storage.watch("routing_table", poll=POLL)
        assert next(watched).changes == []
        with storage.begin() as uow:
            uow.routing_table.put("a", 1)
            for number in (1, 2):
                put(another, **{f"b{number}": number})
                assert mirror.wait(30)
                assert [change.key for change in next(watched).changes] == [f"b{number}"]


@pytest.mark.heavy
@without_pooler
def test_mirror_snapshot_is_picklable_and_read_only(storage: MeshStorage) -> None:
    put(storage, a={"via": "b"})
    with storage.begin() as uow:
        uow.nodes.add(Node(name="a", ip_address="10.0.0.1"))
    with storage.mirror("routing_table") as one, storage.mirror("routing_table", "nodes") as several:
        shown = [one.snapshot(), several["routing_table"], several.snapshot()["routing_table"]]
        with ProcessPoolExecutor(1, get_context("spawn")) as processes:
            assert [*processes.map(via_of, shown)] == ["b"] * 3
        (node,) = pickle.loads(pickle.dumps(several.snapshot()))["nodes"].values()  # noqa: S301 - trusted data
        assert node.name == "a"
        now: Any = one.snapshot()
        for change in (
            now.clear,
            now.popitem,
            partial(now.pop, "a"),
            partial(now.update, a=1),
            partial(setitem, now, "a", 1),
        ):
            with pytest.raises(TypeError, match="copy"):
                change()


def test_mirror_matches_repository_and_applies_inserts_and_deletes(storage: MeshStorage, raw: Raw) -> None:
    put(storage, a={"via": "b"}, b={"via": "b"})
    with storage.mirror("routing_table", poll=POLL) as mirror:
        with storage.begin(read_only=True) as uow:
            stored = {entry.destination: entry for entry in uow.routing_table.stream()}
        assert {key: vars(entry) for key, entry in mirror.items()} == {key: vars(stored[key]) for key in ("a", "b")}
        assert (len(mirror), list(mirror), "a" in mirror, "c" in mirror) == (2, ["a", "b"], True, False)
        assert mirror["a"].route == {"via": "b"}
        assert mirror.get("c") is None
        with pytest.raises(KeyError):
            mirror["c"]
        put(storage, c={"via": "a"})
        assert mirror.wait(30)
        assert mirror["c"].route == {"via": "a"}
        raw.execute("DELETE FROM mesh_routing_table WHERE destination = 'a'")
        assert mirror.wait(30)
        assert set(mirror) == {"b", "c"}


def test_mirror_of_several_tables_exposes_live_view_per_table_name(storage: MeshStorage) -> None:
    with storage.mirror("nodes", "routes", "state", poll=POLL) as mirror:
        nodes, routes = mirror["nodes"], mirror["routes"]
        assert (list(mirror), len(nodes), len(routes), len(mirror["state"])) == (["nodes", "routes", "state"], 0, 0, 0)
        with storage.begin() as uow:
            a, b = (uow.nodes.add(Node(name=name, ip_address="10.0.0.1")).id for name in "ab")
            route = uow.routes.add(Route(source_node_id=a, target_node_id=b)).id
        assert mirror.wait(30)
        assert {node.name for node in nodes.values()} == {"a", "b"}
        assert routes[route].source_node_id == a
        with pytest.raises(KeyError):
            mirror["meshes"]


def test_mirror_with_prefix_contains_only_matching_keys(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.runtime_config.put("gossip.fanout", 3)
        uow.runtime_config.put("other", 1)
    with storage.mirror("runtime_config", prefix="gossip.", poll=POLL) as config:
        assert {key: entry.value for key, entry in config.items()} == {"gossip.fanout": 3}


@pytest.mark.heavy
def test_mirror_readers_see_consistent_snapshot_during_large_changes(storage: MeshStorage) -> None:
    """Each transaction writes its sequence number to all entries, and its changes span several batches."""

    def write(number: int) -> None:
        with storage.begin() as uow:
            uow.routing_table.replace_all({f"{number}/{n}": number for n in range(MANY)})
            uow.state.put_many({f"{n}": b"%d" % number for n in range(3)})

    write(0)
    seen: set[int] = set()
    with storage.mirror("routing_table", "state", poll=POLL) as mirror:

        def look() -> None:
            assert len({entry.route for entry in mirror["routing_table"].values()}) == 1
            now = mirror.snapshot()
            (number,) = {entry.route for entry in now["routing_table"].values()}
            assert {int(entry.value) for entry in now["state"].values()} == {number}
            assert len(now["routing_table"]) == MANY
            assert number >= max(seen, default=0)
            seen.add(number)

        with reading(look):
            for number in range(1, 6):
                write(number)
                assert eventually(lambda number=number: number in seen)  # type: ignore[misc]


@pytest.mark.one_server
@pytest.mark.parametrize(
    "loss", [COMPACT, TRUNCATE, END_OTHER_SESSIONS], ids=["compacted", "truncated", "disconnected"]
)
def test_mirror_stays_complete_while_it_reloads_or_reconnects(storage: MeshStorage, raw: Raw, loss: str) -> None:
    raw.execute(
        "INSERT INTO mesh_routing_table (destination, route) SELECT n, 'true' FROM generate_series(1, %s) n", [MANY]
    )
    with storage.mirror("routing_table", "runtime_config", poll=POLL) as mirror:
        table = mirror["routing_table"]

        def look() -> None:
            assert len(table) in (MANY, MANY - 1)

        with reading(look):
            for number in range(3):
                with raw.transaction():
                    raw.execute(loss.encode())
                    raw.execute("UPDATE mesh_routing_table SET route = %s WHERE destination = '1'", [str(number)])
                    raw.execute("DELETE FROM mesh_routing_table WHERE destination = '2'")
                assert eventually(lambda number=number: table["1"].route == number)  # type: ignore[misc]
                assert "2" not in table


def test_mirror_resumes_after_missing_change_log_table_is_restored(storage: MeshStorage, raw: Raw) -> None:
    with storage.mirror("routing_table", poll=POLL) as mirror:
        raw.execute("ALTER TABLE mesh_changes RENAME TO elsewhere")
        assert eventually(lambda: mirror.age > 10 * POLL)
        raw.execute("ALTER TABLE elsewhere RENAME TO mesh_changes")
        put(storage, a=1)
        assert mirror.wait(30)
        assert list(mirror) == ["a"]
        assert mirror.age < 30


# Waiting for changes


@pytest.mark.timing
def test_mirror_wait_reports_earlier_change_and_respects_timeout(storage: MeshStorage) -> None:
    with storage.mirror("routing_table", poll=POLL) as mirror:
        assert not mirror.wait(0)
        put(storage, a=1)
        assert eventually(lambda: "a" in mirror)
        assert mirror.wait(0), "it came before the call"
        begun = time.monotonic()
        assert not mirror.wait(0.2)
        assert time.monotonic() - begun >= 0.2
        with refused("timeout"):
            mirror.wait(-1)


def test_mirror_change_wakes_all_waiting_threads(storage: MeshStorage) -> None:
    with storage.mirror("routing_table", poll=POLL) as mirror, ThreadPoolExecutor(3) as threads:
        waiting = [threads.submit(mirror.wait) for _ in range(3)]
        put(storage, a=1)
        assert all(one.result(30) for one in waiting)


# Opening and closing a mirror


def test_closed_mirror_keeps_its_data_but_stops_updating(storage: MeshStorage) -> None:
    put(storage, a=1)
    with storage.mirror("routing_table", poll=POLL) as mirror:
        pass
    put(storage, b=1)
    assert list(mirror) == ["a"]
    with pytest.raises(ClosedError):
        mirror.wait()


def test_mirror_wait_raises_closed_error_when_storage_is_closed(open_storage: Open, mesh_storage_url: str) -> None:
    with open_storage(mesh_storage_url) as storage:
        with storage.mirror("state", poll=POLL) as mirror, ThreadPoolExecutor(1) as thread:
            waiting = thread.submit(mirror.wait)
            storage.close()
            with pytest.raises(ClosedError):
                waiting.result(30)
        with pytest.raises(ClosedError):
            storage.mirror("state")


@without_pooler
def test_large_mirror_asks_for_a_temporary_directory(storage, monkeypatch, tmp_path):
    values = {f"key-{number}": b"%4000d" % number for number in range(MANY)}
    storage.state.put_many(values)
    with monkeypatch.context() as read_only:
        read_only.setattr(tempfile, "tempdir", None)
        read_only.setattr(tempfile, "_candidate_tempdir_list", lambda: [str(tmp_path / "missing")])
        with pytest.raises(MeshStorageError, match="set TMPDIR"), storage.mirror("state"):
            pass
    with storage.mirror("state") as mirror:
        assert {key: entry.value for key, entry in mirror.items()} == values


@without_pooler
def test_watch_holds_a_batch_of_large_values_only_once(storage, raw):
    raw.execute("INSERT INTO mesh_state (key, value) SELECT generate_series(1, 30), repeat('x', 1048576)::bytea")
    tracemalloc.start()
    try:
        with closing(storage.watch("state")) as watch:
            assert len(next(watch).changes) == 30
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 1.5 * 30 * 2**20


@without_pooler
def test_small_mirror_does_not_choose_the_temporary_directory(storage, monkeypatch):
    put(storage, a=1)
    monkeypatch.setattr(tempfile, "tempdir", None)
    with storage.mirror("routing_table") as mirror:
        assert (list(mirror), tempfile.tempdir) == (["a"], None)


def test_mirror_drops_an_entry_when_it_expires_instead_of_at_the_next_poll(storage: MeshStorage) -> None:
    storage.state.put("kept", b"")
    storage.state.put("session", b"", ttl=1)
    extended = storage.state.put("extended", b"", ttl=1)
    with storage.mirror("state", poll=60) as mirror:
        storage.state.touch("extended", ttl=3600, if_version=extended.version or 0)
        assert mirror.wait(20)
        assert sorted(mirror) == ["extended", "kept"]


def test_mirror_follows_touch_without_reporting_a_change(storage: MeshStorage) -> None:
    version = storage.runtime_config.put("a", 1).version or 0
    with storage.mirror("runtime_config", "state", poll=POLL) as mirror:
        expires_at = storage.runtime_config.touch("a", ttl=3600, if_version=version).expires_at
        assert eventually(lambda: mirror["runtime_config"]["a"].expires_at == expires_at)
        assert not mirror.wait(0)
        storage.runtime_config.touch("a", ttl=0.2, if_version=version)
        assert mirror.wait(20)
        assert not mirror["runtime_config"]


def test_mirror_drops_an_expired_entry_while_its_polls_fail(storage: MeshStorage, raw: Raw) -> None:
    storage.state.put("kept", b"")
    storage.state.put("session", b"", ttl=2)
    with storage.mirror("state", poll=POLL) as mirror:
        raw.execute("ALTER TABLE mesh_changes RENAME TO away")
        try:
            assert eventually(lambda: list(mirror) == ["kept"])
        finally:
            raw.execute("ALTER TABLE away RENAME TO mesh_changes")
