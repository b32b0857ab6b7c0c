"""Direct calls behave like the same calls in a unit of work that commits, in both APIs."""

import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
import pytest

from mesh_storage import (
    AlreadyExistsError,
    ClosedError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    Node,
    NotFoundError,
    SerializationError,
    StorageTimeoutError,
    UnavailableError,
)
from tests.support import both_apis, reusable_database
from tests.support.both_apis import unwrapped, without_pooler
from tests.support.helpers import trigger
from tests.support.processes import eventually
from tests.support.repository_calls import METHODS, REPOSITORIES, fill, message, node

mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage

NEED_A_TRANSACTION = {"meshes.first", "nodes.first", "routes.first", "state.check"}
WAITING = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


def test_direct_repositories_have_the_methods_signatures_and_docstrings_of_a_unit_of_work(storage: MeshStorage) -> None:
    def described(repository: object) -> dict[str, object]:
        members = inspect.getmembers(type(unwrapped(repository)), inspect.isfunction)
        return {
            name: (inspect.signature(each), each.__doc__, inspect.iscoroutinefunction(each))
            for name, each in members
            if not name.startswith("_")
        }

    with storage.begin() as uow:
        for name in REPOSITORIES:
            assert described(getattr(storage, name)) == described(getattr(uow, name)) != {}
        assert described(storage.repository(Node)) == described(uow.repository(Node))
        assert storage.repository(Node).fallback_reasons == uow.repository(Node).fallback_reasons == ()


def test_direct_write_is_committed_when_it_returns_even_inside_a_unit_of_work(storage: MeshStorage, raw) -> None:
    with suppress(ZeroDivisionError), storage.begin() as uow:
        uow.state.put("rolled back", b"")
        storage.state.put("direct", b"1")
        assert storage.state.find("rolled back") is None
        raise ZeroDivisionError
    assert raw.execute("SELECT key, value FROM mesh_state").fetchall() == [("direct", b"1")]


@pytest.mark.heavy
@pytest.mark.one_server
@without_pooler
def test_every_repository_method_has_the_same_effect_as_in_a_unit_of_work(storage: MeshStorage, raw) -> None:
    tables = [name for (name,) in raw.execute("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")]
    ignored = ("mesh_alembic_version", "mesh_revision", "mesh_changes_epoch", "mesh_commits")
    tables = [name for name in tables if name not in ignored]
    counts = " UNION ALL ".join(f"SELECT '{name}', count(*) FROM {name}" for name in tables)

    def effect(call) -> tuple[type, list[tuple[str, int]]]:
        raw.execute("; ".join(f"DELETE FROM {name}" for name in [*tables, "mesh_changes"]))
        storage.run(fill)
        return type(call()), sorted(raw.execute(counts))

    for name, (work, _) in METHODS.items():
        if name not in NEED_A_TRANSACTION:
            assert effect(lambda work=work: work(storage)) == effect(lambda work=work: storage.run(work)), name


def test_direct_call_that_locks_rows_is_rejected_and_points_to_begin(storage: MeshStorage) -> None:
    for call in (lambda: storage.state.check("a", version=1), lambda: storage.nodes.list(for_update=True)):
        with pytest.raises(InvalidInputError, match=r"storage\.begin\(\)"):
            call()


@pytest.mark.one_server
def test_direct_call_that_checks_its_write_changes_nothing_when_it_raises(storage: MeshStorage) -> None:
    storage.messages.send_many(message(number, "queue") for number in (1, 2))
    storage.node_states.put("list", [])
    first, second = storage.messages.claim("queue", limit=2)
    storage.messages.ack(first)
    changed = message(1, "other")
    for call, error in (
        (lambda: storage.messages.ack([first, second]), ConflictError),
        (lambda: storage.messages.store_many([message(3), changed]), AlreadyExistsError),
        (lambda: storage.messages.send_many([message(3), changed]), AlreadyExistsError),
        (lambda: storage.node_states.merge_many({"new": {}, "list": {"a": 1}}), ConflictError),
        (lambda: storage.nodes.add_many([node(1), node(1)]), AlreadyExistsError),
        (lambda: storage.messages.ack(first), ConflictError),
        (lambda: storage.state.put("a", b"", if_version=7), ConflictError),
        (lambda: storage.state.delete("a"), NotFoundError),
    ):
        with pytest.raises(error) as raised:
            call()
        assert raised.value.committed == "no"
    assert (storage.messages.count(), storage.messages.backlog("queue").leased) == (2, 1)
    assert (storage.node_states.count(), storage.nodes.count(), storage.state.count()) == (1, 0, 0)


@without_pooler
@pytest.mark.parametrize("failure", ["timeout", "lost connection"])
def test_interrupted_autocommit_write_reports_unknown_outcome_and_is_not_retried(
    storage: MeshStorage, mesh_storage_url: str, raw, failure: str
) -> None:
    storage.state.put("a", b"1")
    view = storage.with_options(timeout=0.3 if failure == "timeout" else 30)
    with psycopg.connect(mesh_storage_url) as blocker, ThreadPoolExecutor(1) as thread:
        blocker.execute("SELECT FROM mesh_state FOR UPDATE")
        call = thread.submit(view.state.put, "a", b"2")
        if failure == "lost connection":
            assert eventually(lambda: raw.execute(f"SELECT pg_terminate_backend(pid) FROM ({WAITING}) AS w").fetchall())
        error = call.exception(20)
    assert isinstance(error, StorageTimeoutError if failure == "timeout" else UnavailableError)
    assert error.committed == "unknown"
    assert storage.state.get("a").value == b"1"


@pytest.mark.one_server
def test_direct_call_is_retried_after_a_retryable_error_with_the_same_iterator_items(storage: MeshStorage, raw) -> None:
    body = "IF nextval('calls') % 3 > 0 THEN RAISE serialization_failure; END IF; RETURN NULL;"
    with trigger(raw, body, "TRIGGER injected BEFORE INSERT ON mesh_messages"):
        storage.messages.store(message(1))
        assert storage.messages.store_many(message(number) for number in (2, 3)) == 2
        assert raw.execute("SELECT last_value FROM calls").fetchone() == (6,)


def test_direct_stream_holds_no_connection_between_batches(open_storage, mesh_storage_url: str) -> None:
    with open_storage(mesh_storage_url, pool_size=1, pool_timeout=2) as storage:
        nodes = storage.nodes.add_many(map(node, range(1, 7)))
        seen = [storage.node_states.put(each.id, each.name).state for each in storage.nodes.stream(batch_size=2)]
        assert seen == [each.name for each in nodes]
        for size in (2, 4):
            pairs = storage.nodes.with_state(Node.name != "node-3", batch_size=size)
            assert [(storage.nodes.get(each.id).name, state.state) for each, state in pairs] == [
                (name, name) for name in seen if name != "node-3"
            ]
        with pytest.raises(InvalidInputError, match="batch_size"):
            storage.state.stream(batch_size=0)
        with pytest.raises(TypeError, match="limit"):
            storage.state.stream(limit=1)


def test_direct_raft_group_is_separate_from_the_default_group(storage: MeshStorage) -> None:
    group = storage.consensus_log.group("shard")
    group.append(1, 1, "x")
    with pytest.raises(ConflictError, match="gap") as raised:
        group.append(1, 3, "y")
    assert (raised.value.committed, group.last_index(), storage.consensus_log.last_index()) == ("no", 1, 0)


def test_view_with_a_lease_writes_only_while_the_lease_is_held(storage: MeshStorage, raw) -> None:
    with storage.lease("leader", b"me", ttl=60) as lease:
        view = storage.with_options(lease=unwrapped(lease)).with_options(timeout=10)
        view.state.put("a", b"1")
        raw.execute("DELETE FROM mesh_state WHERE key = 'leader'")
        with pytest.raises(ConflictError, match="leader"):
            view.state.put("a", b"2")
        assert view.state.get("a").value == b"1"


def test_replica_view_reads_from_the_primary_without_replicas_and_rejects_writes(storage: MeshStorage) -> None:
    storage.with_options(durability="relaxed").state.put("a", b"1")
    view = storage.with_options(replica=True, max_lag=5)
    assert view.state.get("a").value == b"1"
    with pytest.raises(InvalidInputError, match="cannot write"):
        view.state.put("a", b"2")


@pytest.mark.parametrize("option", [{"timeout": 0}, {"durability": "x"}, {"replica": 1}, {"max_lag": 1}, {"lease": 1}])
def test_with_options_rejects_an_invalid_option_immediately(mesh_storage: MeshStorage, option: dict) -> None:
    with pytest.raises(InvalidInputError) as raised:
        mesh_storage.with_options(**option)
    assert {raised.value.field} == option.keys()


def test_view_of_a_closed_storage_raises_closed_error(open_storage, mesh_storage_url: str) -> None:
    with open_storage(mesh_storage_url) as storage:
        view = storage.with_options(timeout=1)
        storage.close()
        with pytest.raises(ClosedError):
            view.state.find("a")


def test_merge_many_merges_each_patch_and_clears_the_lost_mark(storage: MeshStorage) -> None:
    storage.node_states.put("b", {"kept": 1, "load": 0})
    storage.nodes.add(Node(name="b", ip_address="10.0.0.1"))
    assert eventually(lambda: storage.node_states.mark_lost(0))
    with storage.begin() as uow:
        merged = uow.node_states.merge_many({"b": {"load": 2}, "a": {"load": None}})
        assert uow.node_states.merge_many({}) == []
        with pytest.raises(InvalidInputError, match="patches"):
            uow.node_states.merge_many({"a": [1]})
    assert [(each.node_id, each.state, each.lost_at) for each in merged] == [
        ("b", {"kept": 1, "load": 2}, None),
        ("a", {"load": None}, None),
    ]


def test_direct_stream_validates_its_arguments_before_the_first_batch(storage: MeshStorage) -> None:
    for call in (lambda: storage.nodes.stream(order_by="junk"), lambda: storage.nodes.with_state(mesh_id=3)):
        with pytest.raises(InvalidInputError):
            call()
    with pytest.raises(TypeError, match="after"):
        storage.repository(Node).stream(after="junk")


def test_direct_with_state_continues_after_the_caller_changes_a_node(storage: MeshStorage) -> None:
    storage.nodes.add_many(map(node, range(1, 4)))
    names = []
    for each, _ in storage.nodes.with_state(batch_size=1):
        names.append(each.name)
        each.id = None
    assert names == ["node-1", "node-2", "node-3"]


@pytest.mark.one_server
@without_pooler
def test_direct_claim_is_not_retried_when_its_second_step_fails_to_commit(storage: MeshStorage, raw) -> None:
    storage.messages.send(message(1, "queue"), expires=60)
    storage.messages.send(message(2, "queue"))
    raw.execute("UPDATE mesh_deliveries SET expires_at = now() WHERE message_id = 'msg-1'")
    deferred = "CONSTRAINT TRIGGER injected AFTER DELETE ON mesh_deliveries INITIALLY DEFERRED FOR EACH ROW"
    with trigger(raw, "RAISE serialization_failure;", deferred), pytest.raises(SerializationError) as raised:
        storage.messages.claim("queue", limit=5)
    assert (raised.value.committed, storage.messages.backlog("queue").leased) == ("unknown", 1)


@without_pooler
@pytest.mark.one_server
def test_direct_add_reports_unknown_outcome_when_a_trigger_redirects_the_row(storage: MeshStorage, raw) -> None:
    body = "INSERT INTO mesh_state (key, value) VALUES (NEW.node_name, ''); RETURN NULL;"
    with trigger(raw, body, "TRIGGER injected BEFORE INSERT ON nodes FOR EACH ROW"):
        with pytest.raises(MeshStorageError, match="skipped the insert") as raised:
            storage.nodes.add(node(1))
        assert (raised.value.committed, storage.state.count()) == ("unknown", 1)


@pytest.mark.one_server
def test_direct_write_is_retried_after_a_read_only_server_rejects_it(storage: MeshStorage, raw) -> None:
    body = "IF nextval('calls') = 1 THEN RAISE read_only_sql_transaction; END IF; RETURN NULL;"
    with trigger(raw, body, "TRIGGER injected BEFORE INSERT ON mesh_state"):
        assert storage.state.put("a", b"1").value == b"1"
        assert raw.execute("SELECT last_value FROM calls").fetchone() == (2,)


def test_batchable_writes_reject_wrong_types(storage: MeshStorage) -> None:
    for write in storage.messages.store, storage.messages.send, lambda key: storage.state.put(key, b""):
        with pytest.raises(InvalidInputError):
            write([])


@pytest.mark.parametrize("timeout", [None, 0.02])
def test_pool_timeout_is_repeated_only_with_within(open_storage, mesh_storage_url: str, caplog, timeout) -> None:
    caplog.set_level("INFO", "mesh_storage")

    def count_retries(call, *args, **kwargs):
        caplog.clear()
        with pytest.raises(MeshStorageError, match=r"timed out waiting for a pooled|before its batch") as raised:
            call(*args, **kwargs)
        assert raised.value.retryable
        return sum(getattr(record, "event", None) == "retry" for record in caplog.records)

    with open_storage(mesh_storage_url, pool_size=1, pool_timeout=0.05) as storage, storage.unit_of_work() as holder:
        holder.nodes.count()
        view = storage.with_options(timeout=timeout)
        assert count_retries(view.nodes.count) == count_retries(view.state.find, "key") == 0
        assert count_retries(storage.run, lambda uow: uow.nodes.count(), timeout=timeout) == 0
        assert count_retries(view.with_options(within=1).nodes.count) > 0
