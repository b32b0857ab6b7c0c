"""Tests of node liveness: listing stale nodes, and reporting each lost or recovered node once."""

import itertools
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest

from mesh_storage import Batch, InvalidInputError, Mesh, MeshStorage, Node, NodeState, UnitOfWork
from mesh_storage.testing import Databases, NodeFactory
from tests.support import both_apis, reusable_database
from tests.support.helpers import POLL, Raw, at_once, listening

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

MINUTE = timedelta(minutes=1)
# The statement with which the legacy Go service and previous releases write a heartbeat.
EARLIER = """
    INSERT INTO mesh_node_state (node_id, state) VALUES (%s, '{}')
    ON CONFLICT (node_id) DO UPDATE SET state = excluded.state, updated_at = excluded.updated_at
"""


def add(storage: MeshStorage, count: int) -> list[str]:
    """Add nodes that have sent a heartbeat, and return their sorted ids."""
    with storage.begin() as uow:
        ids = sorted(node.id for node in uow.nodes.add_many(NodeFactory.build_batch(count)))
        uow.node_states.put_many({node_id: {"n": number} for number, node_id in enumerate(ids)})
    return ids


def silence(raw: Raw, ids: Iterable[str], minutes: int = 10) -> None:
    """Set the last heartbeat of the given nodes to `minutes` minutes ago."""
    silent = "UPDATE mesh_node_state SET updated_at = now() - %s * interval '1 min' WHERE node_id = ANY(%s)"
    raw.execute(silent, [minutes, list(ids)])


def lost(storage: MeshStorage, **options: int) -> list[str]:
    with storage.begin() as uow:
        return sorted(state.node_id for state in uow.node_states.mark_lost(MINUTE, **options))


def marks(storage: MeshStorage, ids: Iterable[str]) -> list[bool]:
    """Return, for each node, whether it is marked as lost."""
    with storage.begin(read_only=True) as uow:
        return [uow.node_states.get(node_id).lost_at is not None for node_id in ids]


REPORTS: dict[str, Callable[[UnitOfWork, str], NodeState]] = {
    "put": lambda uow, node_id: uow.node_states.put(node_id, 1),
    "merge": lambda uow, node_id: uow.node_states.merge(node_id, {"a": 1}),
    "put_many": lambda uow, node_id: uow.node_states.put_many({node_id: 1})[0],
}


@pytest.mark.parametrize("report", REPORTS)
def test_mark_lost_reports_node_once_until_its_next_heartbeat(storage: MeshStorage, raw: Raw, report: str) -> None:
    ids = add(storage, 3)
    assert lost(storage) == []
    silence(raw, ids[:2])
    with storage.begin() as uow:
        for state in uow.node_states.mark_lost(60):
            assert vars(state) == vars(uow.node_states.get(state.node_id))
            assert state.lost_at is not None
            assert state.updated_at is not None
            assert abs(state.lost_at - datetime.now(UTC)) < MINUTE < state.lost_at - state.updated_at
    assert marks(storage, ids) == [True, True, False]
    assert lost(storage) == []
    with storage.begin() as uow:
        assert REPORTS[report](uow, ids[0]).lost_at is None
    assert marks(storage, ids) == [False, True, False]
    silence(raw, ids[:1])
    assert lost(storage) == ids[:1]


def test_mark_lost_skips_unregistered_nodes_and_respects_limit(storage: MeshStorage, raw: Raw) -> None:
    ids = add(storage, 5)
    with storage.begin() as uow:
        uow.nodes.delete(ids[0])
        uow.node_states.put("unregistered", {})
    silence(raw, [*ids, "unregistered"])
    found = [lost(storage, limit=3) for _ in range(3)]
    assert [len(each) for each in found] == [3, 1, 0]
    assert sorted(found[0] + found[1]) == ids[1:]


@pytest.mark.one_server
def test_liveness_uses_latest_heartbeat_stored_under_node_id_or_name(storage: MeshStorage, raw: Raw) -> None:
    def shown() -> dict[str, Any]:
        with storage.begin(read_only=True) as uow:
            by_contact = [node.name for node in uow.nodes.page(order_by="last_seen").items]
            assert by_contact == ["by-id", "by-name", "by-both", "never"]
            assert [state.node_id for state in uow.node_states.stale(60, existing=True)] == [by_id.id, "by-name"]
            return {node.name: state and state.state for node, state in uow.nodes.with_state()}

    with storage.begin() as uow:
        names = ("by-id", "by-name", "by-both", "never")
        by_id, _, both, _ = (uow.nodes.add(Node(name=name, ip_address="10.0.0.1")) for name in names)
        uow.node_states.put_many({by_id.id: 1, "by-name": 2, both.id: 3, "by-both": 4, "of nobody": 5})
    silence(raw, [both.id, "of nobody"], 40)
    silence(raw, [by_id.id], 30)
    silence(raw, ["by-name"], 20)
    assert shown() == {"by-id": 1, "by-name": 2, "by-both": 4, "never": None}
    assert lost(storage) == sorted([by_id.id, "by-name"])
    silence(raw, ["by-both"], 50)  # The state stored under the node's id is now the more recent of the two.
    assert lost(storage) == [both.id]
    with storage.begin() as uow:
        assert uow.node_states.put("by-name", 2).lost_at is None
    assert lost(storage) == []


@pytest.mark.one_server
def test_concurrent_mark_lost_calls_report_each_node_once_without_blocking(storage: MeshStorage, raw: Raw) -> None:
    def ask() -> list[str]:
        return [node_id for told in iter(lambda: lost(storage, limit=20), []) for node_id in told]

    ids = add(storage, 300)
    silence(raw, ids)
    with storage.begin(timeout=30) as uow:
        uow.node_states.put_many(dict.fromkeys(ids[:50], "here"))
        assert sorted(itertools.chain(*at_once(4, ask))) == ids[50:]
    assert lost(storage) == []


@pytest.mark.one_server
def test_heartbeat_from_previous_release_clears_lost_mark(storage: MeshStorage, raw: Raw) -> None:
    ids = add(storage, 2)
    silence(raw, ids)
    assert lost(storage) == ids
    raw.execute(EARLIER, [ids[0]])
    assert marks(storage, ids) == [False, True]
    silence(raw, ids)
    assert lost(storage) == ids[:1]


@pytest.mark.one_server
def test_mark_lost_detects_newer_heartbeat_when_triggers_are_disabled(
    mesh_storage_databases: Databases,
) -> None:
    with (
        mesh_storage_databases.fresh() as url,
        MeshStorage.open(url) as storage,
        psycopg.connect(url, autocommit=True) as raw,
    ):
        ids = add(storage, 2)
        raw.execute("ALTER TABLE mesh_node_state DISABLE TRIGGER USER")
        silence(raw, ids)
        assert (lost(storage), lost(storage)) == (ids, [])
        raw.execute("UPDATE mesh_node_state SET lost_at = lost_at - interval '9 min'")
        silence(raw, ids[:1], minutes=5)  # Simulate a heartbeat that arrived after the node was marked as lost.
        assert lost(storage) == ids[:1]


# Watching node liveness


def told(batch: Batch) -> dict[str, bool]:
    """Return a mapping from each node in the batch to whether that node is lost."""
    return {change.key: isinstance(change.entry, NodeState) for change in batch.changes}


@pytest.mark.one_server
def test_watch_reports_lost_and_recovered_nodes_but_not_heartbeats(storage: MeshStorage, raw: Raw) -> None:
    ids = add(storage, 4)
    silence(raw, ids[:1])
    assert lost(storage) == ids[:1]
    watch = storage.watch("node_states", poll=POLL)
    assert told(next(watch)) == {ids[0]: True}
    silence(raw, ids[:3])
    assert (lost(storage), lost(storage)) == (ids[1:3], [])
    batch = next(watch)
    assert told(batch) == dict.fromkeys(ids[1:3], True)
    assert all(change.version > 1 and change.entry.lost_at for change in batch.changes)  # type: ignore[union-attr]
    logged = raw.execute("SELECT count(*) FROM mesh_changes").fetchone()
    with storage.begin() as uow:
        uow.node_states.put_many({ids[3]: {}, "new": {}})
    assert raw.execute("SELECT count(*) FROM mesh_changes").fetchone() == logged
    with storage.begin() as uow:
        uow.node_states.put_many(dict.fromkeys(ids[1:]))
    assert told(next(watch)) == dict.fromkeys(ids[1:3], False)
    with storage.begin() as uow:
        uow.node_states.delete(ids[0])
    assert told(next(watch)) == {ids[0]: False}


@pytest.mark.one_server
def test_mark_lost_does_not_affect_change_queries_for_other_tables(storage: MeshStorage, raw: Raw) -> None:
    silence(raw, add(storage, 1))
    with storage.begin() as uow:
        cursor = uow.changes.cursor()
        assert len(uow.node_states.mark_lost(MINUTE)) == 1
        assert uow.changes.since(cursor, ["nodes", "state"]).changes == []
        with pytest.raises(InvalidInputError, match="since"):
            uow.changes.since(cursor, ["node_states"])


# Listing stale node states


def test_stale_supports_paging_and_can_exclude_deleted_nodes(storage: MeshStorage, raw: Raw) -> None:
    ids = add(storage, 7)
    storage.nodes.delete(ids[1])
    storage.node_states.put(ids[1], {})  # The device is still running.
    silence(raw, ids[3:], minutes=5)
    silence(raw, ids[:3], minutes=9)  # These states have the same timestamp, so they are sorted by id.
    with storage.begin() as uow:
        found: list[str] = []
        last: NodeState | None = None
        while part := uow.node_states.stale(MINUTE, 2, after=last):
            found += [state.node_id for state in part]
            last = part[-1]
        assert found == ids
        assert [state.node_id for state in uow.node_states.stale(60, existing=True)] == [ids[0], *ids[2:]]


@pytest.mark.parametrize("through_session", [False, True])
def test_lost_filter_follows_the_latest_state_of_each_node(
    storage: MeshStorage, raw: Raw, through_session: bool
) -> None:
    gone = ["by-id", "by-name", "both"]
    others = ["never", "healthy", "recovered", "now-by-id", "now-by-name", "shared"]
    ids = {name: storage.nodes.add(Node(name=name, ip_address="a", labels={"a": "b"})).id for name in gone + others}
    silent = [*(ids[name] for name in ("by-id", "both", "recovered", "now-by-name")), *gone[1:], "now-by-id", "shared"]
    storage.node_states.put_many(dict.fromkeys(silent, 1))
    silence(raw, silent)
    storage.node_states.mark_lost(MINUTE)
    storage.node_states.put_many(dict.fromkeys([ids["healthy"], ids["recovered"], ids["now-by-id"], "now-by-name"], 1))
    mesh = storage.meshes.add(Mesh(name="other"))
    storage.nodes.add(Node(name="shared", ip_address="a", mesh_id=mesh.id, labels={"a": "b"}))

    nodes = storage.nodes
    with listening("before_execute", lambda *_: None) if through_session else nullcontext():
        for is_lost, names in ((True, sorted(gone)), (False, sorted([*others, "shared"]))):
            assert nodes.count(lost=is_lost) == len(names)
            assert nodes.exists(Node.name == "never", lost=is_lost) != is_lost
            with storage.begin() as uow:
                assert [node.name for node in uow.nodes.list(lost=is_lost, order_by="name", for_update=True)] == names
            assert sorted(node.name for node, _ in nodes.with_state(lost=is_lost, batch_size=2)) == names
            for order, selector in itertools.product(("id", "name", "created", "last_seen"), (None, "a=b")):
                streamed = nodes.stream(lost=is_lost, order_by=order, selector=selector, batch_size=2)
                assert sorted(node.name for node in streamed) == names


def test_lost_filter_rejects_other_types_and_foreign_cursors(storage: MeshStorage) -> None:
    add(storage, 2)
    with pytest.raises(InvalidInputError, match="lost"):
        storage.nodes.count(lost="false")  # type: ignore[arg-type]
    with pytest.raises(InvalidInputError, match="after"):
        storage.nodes.page(lost=True, after=storage.nodes.page(lost=False, limit=1).next)


def test_second_merge_keeps_a_node_from_being_marked_as_lost(storage, raw):
    alive, silent = ids = add(storage, 2)
    storage.node_states.merge(alive, {"load": 1})
    silence(raw, ids)
    with storage.begin() as uow:
        uow.node_states.merge(alive, {"load": 1})
    assert lost(storage) == [silent]
    silence(raw, [alive])
    storage.node_states.merge(alive, {"load": 1})  # A direct call may use the statement of a batch.
    assert lost(storage) == []
