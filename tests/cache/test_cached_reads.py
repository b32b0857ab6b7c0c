"""Cached reads return the same results as the database, and never return replaced or expired values."""

import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest
import sqlalchemy

from mesh_storage import (
    Cached,
    ClosedError,
    InvalidInputError,
    Mesh,
    MeshStorage,
    Message,
    Node,
    NotFoundError,
    Route,
    schema,
)
from mesh_storage.sync._features.cache import repositories as module
from tests.support import both_apis, reusable_database
from tests.support.app_migrations import migrate
from tests.support.both_apis import Open
from tests.support.helpers import Raw, columns_of, executed
from tests.support.processes import changes_are_over, eventually

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
open_storage = both_apis.open_storage  # This directory's fixture omits PgBouncer and the service role.
storage = both_apis.storage

POLL = 0.1
LATEST = POLL + 0.1
"""The documented maximum number of seconds until every process sees a commit."""
NEVER = 60.0
LOOK = "mesh_changes"
"""A substring that identifies the statement with which the cache polls for changes."""
JSON = [1, 1.0, -0.5, 10**40, 1e308, 5e-324, True, None, "é\U0001f600\u2028", {"": [], "a": {"b": [{}]}}, [[]]]


def show(value: object) -> str:
    """Return the `repr` with one name for UTC, which the server of Debian calls Etc/UTC."""
    return repr(value).replace("zoneinfo.ZoneInfo(key='Etc/UTC')", "datetime.timezone.utc")


@pytest.fixture
def cached(storage: MeshStorage, redis_url: str) -> Cached:
    return storage.cached(redis_url, poll=POLL)


@pytest.fixture
def unpolled(storage: MeshStorage, redis_url: str) -> Cached:
    """Return a cache that polls for other processes' commits only once a minute."""
    return storage.cached(redis_url, poll=NEVER)


@pytest.fixture
def statements() -> Iterator[list[str]]:
    with executed() as so_far:
        yield so_far


def typed(value: Any) -> Any:
    """Return a value together with the types of all its parts, because 1, 1.0 and True compare equal."""
    if isinstance(value, dict):
        return {key: typed(member) for key, member in value.items()}
    if isinstance(value, list):
        return [typed(member) for member in value]
    if hasattr(value, "__table__"):
        return type(value), {key: typed(member) for key, member in columns_of(value).items()}
    return type(value), show(value)


def outcome(read: Callable[[], Any]) -> Any:
    """Return the result of a call, or the details of the error that it raises."""
    try:
        return typed(read())
    except (NotFoundError, InvalidInputError) as error:
        return type(error), str(error), vars(error)


def fill(storage: MeshStorage) -> dict[str, str]:
    """Store objects of every cached model, and return their ids."""
    with storage.begin() as uow:
        mesh = uow.meshes.add(Mesh(name="m", description="é", allow_join=True, public_key="p"))
        uow.meshes.set_join_key(mesh.id, "secret")
        a = uow.nodes.add(Node(name="a", ip_address="10.0.0.1", region_id="region_" + "0" * 26))
        b = uow.nodes.add(Node(name="b", ip_address="::1", port=1))
        uow.nodes.add(Node(name="member", ip_address="::2", mesh_id=mesh.id))
        there = uow.routes.add(Route(source_node_id=a.id, target_node_id=b.id, latency_ms=Decimal("0.10"), cost=7))
        uow.routes.add(Route(source_node_id=b.id, target_node_id=a.id, bidirectional=True, bandwidth_mbps=Decimal(10)))
        uow.state.put("bytes", bytes(range(256)))
        uow.state.put("expiring", b"", ttl=timedelta(hours=1))
        uow.runtime_config.put("json", JSON)
        uow.runtime_config.put("j%", None, ttl=timedelta(hours=1))
        uow.routing_table.replace_all({"z": JSON, "A": {"next_hop": "a"}, "é": 1})
    return {"mesh": mesh.id, "a": a.id, "b": b.id, "route": there.id}


CALLS: dict[str, Callable[[Any, dict[str, str]], Any]] = {
    "meshes.get": lambda at, ids: at.meshes.get(ids["mesh"]),
    "meshes.get none": lambda at, _: at.meshes.get("mesh_" + "0" * 26),
    "meshes.find": lambda at, ids: at.meshes.find(ids["mesh"]),
    "meshes.get_by_name": lambda at, _: at.meshes.get_by_name("m"),
    "meshes.get_by_name none": lambda at, _: at.meshes.get_by_name("none"),
    "meshes.get_by_name wrong": lambda at, _: at.meshes.get_by_name("x" * 256),
    "nodes.get": lambda at, ids: at.nodes.get(ids["a"]),
    "nodes.find": lambda at, ids: at.nodes.find(ids["b"]),
    "nodes.get_by_name": lambda at, _: at.nodes.get_by_name("b"),
    "nodes.get_by_name in any mesh": lambda at, _: at.nodes.get_by_name("member"),
    "nodes.get_by_name in no mesh": lambda at, _: at.nodes.get_by_name("member", None),
    "routes.get": lambda at, ids: at.routes.get(ids["route"]),
    "routes.find": lambda at, ids: at.routes.find(ids["route"]),
    "routes.between": lambda at, ids: at.routes.between(ids["a"], ids["b"]),
    "routes.between back": lambda at, ids: at.routes.between(ids["b"], ids["a"]),
    "routes.between none": lambda at, _: at.routes.between("a", "b"),
    "routes.between wrong": lambda at, _: at.routes.between("a", "\0"),
    "routes.for_node": lambda at, ids: at.routes.for_node(ids["b"]),
    "routes.for_node in": lambda at, ids: at.routes.for_node(ids["b"], direction="in"),
    "routes.for_node both": lambda at, ids: at.routes.for_node(ids["b"], direction="both"),
    "state.get": lambda at, _: at.state.get("bytes"),
    "state.find": lambda at, _: at.state.find("expiring"),
    "state.get wrong": lambda at, _: at.state.get(b"bytes"),
    "runtime_config.get": lambda at, _: at.runtime_config.get("json"),
    "runtime_config.find": lambda at, _: at.runtime_config.find("j%"),
    "runtime_config.value": lambda at, _: at.runtime_config.value("json"),
    "runtime_config.value none": lambda at, _: at.runtime_config.value("none"),
    "runtime_config.value default": lambda at, _: at.runtime_config.value("none", None),
    "runtime_config.all": lambda at, _: list(at.runtime_config.all().items()),
    "runtime_config.all prefix": lambda at, _: list(at.runtime_config.all("j%").items()),
    "runtime_config.all wrong": lambda at, _: at.runtime_config.all(None),
    "routing_table.get": lambda at, _: at.routing_table.get("z"),
    "routing_table.find": lambda at, _: at.routing_table.find("none"),
    "routing_table.all prefix": lambda at, _: [[*pair] for pair in at.routing_table.all("A").items()],
    "routing_table.all": lambda at, _: [[*pair] for pair in at.routing_table.all().items()],
}


def test_cached_reads_return_same_results_and_errors_as_repositories(
    storage: MeshStorage, cached: Cached, statements: list[str]
) -> None:
    ids = fill(storage)
    for name, call in CALLS.items():
        with storage.begin(read_only=True) as uow:
            expected = outcome(lambda call=call, uow=uow: call(uow, ids))
        assert outcome(lambda call=call: call(cached, ids)) == expected, name
        statements.clear()
        assert outcome(lambda call=call: call(cached, ids)) == expected, f"{name} from Redis"
        assert [each for each in statements if LOOK not in each] == [], name


def test_cache_test_table_covers_every_cached_method() -> None:
    kinds = {
        "meshes": module.CachedMeshes,
        "nodes": module.CachedNodes,
        "routes": module.CachedRoutes,
        "state": module.CachedRepository,
        "runtime_config": module.CachedRuntimeConfig,
        "routing_table": module.CachedRoutingTable,
    }
    offered = {f"{each}.{name}" for each, kind in kinds.items() for name in dir(kind) if not name.startswith("_")}
    assert {name.split()[0] for name in CALLS} == offered


def test_cache_remembers_missing_key_until_key_is_created(
    storage: MeshStorage, unpolled: Cached, statements: list[str]
) -> None:
    assert unpolled.state.find("a") is None
    statements.clear()
    for _ in range(5):
        assert unpolled.state.find("a") is None
    assert statements == []
    with storage.begin() as uow:
        uow.state.put("a", b"1")
    assert unpolled.state.get("a").value == b"1"


def test_cache_entry_filled_by_one_process_is_served_to_another(
    storage: MeshStorage, open_storage: Open, mesh_storage_url: str, redis_url: str, statements: list[str]
) -> None:
    with storage.begin() as uow:
        uow.runtime_config.put("a", 1)
        uow.runtime_config.put("b", 2)
    with open_storage(mesh_storage_url) as other:
        one, two = storage.cached(redis_url, poll=NEVER), other.cached(redis_url, poll=NEVER)
        assert two.runtime_config.value("b") == 2
        assert one.runtime_config.value("a") == 1
        statements.clear()
        assert two.runtime_config.value("a") == 1
        assert [each for each in statements if LOOK not in each] == []


# Commits by the same process


def version(entry: Any) -> int:
    return 0 if entry is None else entry.version


def in_savepoint(uow: Any, n: int) -> None:
    with uow.savepoint():
        uow.state.put("a", b"%d" % n)


UPSERT = sqlalchemy.text(
    "INSERT INTO mesh_state (key, value) VALUES ('a', :value) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
)
WRITES: dict[str, Callable[[Any, int], Any]] = {
    "put": lambda uow, n: uow.state.put("a", b"%d" % n),
    "put in a savepoint": in_savepoint,
    "put_many": lambda uow, n: uow.state.put_many({"a": b"%d" % n, "b": b""}),
    "put an expiry": lambda uow, n: uow.state.put("a", b"%d" % n, ttl=timedelta(hours=n)),
    "put by the session": lambda uow, n: uow.session.execute(UPSERT, {"value": b"%d" % n}),
    "put if": lambda uow, n: uow.state.put("a", b"%d" % n, if_version=version(uow.state.find("a"))),
}


@pytest.mark.parametrize("way", WRITES)
def test_cache_sees_own_process_commits_immediately(storage: MeshStorage, unpolled: Cached, way: str) -> None:
    for n in range(1, 6):
        with storage.begin() as uow:
            WRITES[way](uow, n)
        with storage.begin(read_only=True) as uow:
            stored = uow.state.get("a")
        for _ in range(2):
            assert typed(unpolled.state.get("a")) == typed(stored)
    with storage.begin() as uow:
        uow.state.delete("a")
    assert unpolled.state.find("a") is None
    assert unpolled.state.find("a") is None


def test_cache_sees_write_after_explicit_commit_but_not_before(storage: MeshStorage, unpolled: Cached) -> None:
    with storage.unit_of_work() as uow:
        for n in range(3):
            uow.runtime_config.put("a", n)
            assert unpolled.runtime_config.value("a", -1) == n - 1
            uow.commit()
            assert unpolled.runtime_config.value("a") == n
        uow.runtime_config.put("a", 3)
    assert unpolled.runtime_config.value("a") == 2


def test_cached_listings_reflect_own_process_writes(storage: MeshStorage, unpolled: Cached) -> None:
    ids = fill(storage)
    assert unpolled.nodes.get_by_name("b").ip_address == "::1"
    assert len(unpolled.routes.for_node(ids["a"])) == 2
    assert len(unpolled.routes.between(ids["a"], ids["b"])) == 2
    with storage.begin() as uow:
        uow.nodes.delete(ids["b"])  # Deleting the node also deletes its routes.
        uow.routing_table.replace_all({"b": 1})
        uow.runtime_config.delete_prefix("j")
    assert unpolled.routes.for_node(ids["a"]) == []
    assert unpolled.routes.between(ids["a"], ids["b"]) == []
    assert unpolled.routes.find(ids["route"]) is None
    assert unpolled.routing_table.all() == {"b": 1}
    assert unpolled.runtime_config.all() == {}
    with storage.begin() as uow:
        uow.nodes.add_many([Node(name="b", ip_address="10.0.0.9")])
    assert unpolled.nodes.get_by_name("b").ip_address == "10.0.0.9"


def test_cache_sees_own_lease_acquisition_and_release(storage: MeshStorage, unpolled: Cached) -> None:
    assert unpolled.state.find("leader") is None
    with storage.lease("leader", b"me", ttl=timedelta(seconds=30)) as lease:
        assert unpolled.state.get("leader").version == lease.token
    assert unpolled.state.find("leader") is None


def test_writes_to_uncached_tables_do_not_trigger_cache_poll(
    storage: MeshStorage, unpolled: Cached, statements: list[str]
) -> None:
    assert unpolled.state.find("a") is None
    statements.clear()
    for n in range(3):
        with storage.begin() as uow:
            uow.messages.store(Message(id=f"{n}", from_node="a", to_node="b", content=b""))
            uow.node_states.put("a", n)
        assert unpolled.state.find("a") is None
    assert [each for each in statements if LOOK in each] == []


# Commits by other processes


@pytest.mark.timing
def test_cache_sees_external_commits_within_poll_interval(cached: Cached, raw: Raw) -> None:
    for n in range(4):
        assert cached.runtime_config.value("a", None) == (n - 1 if n else None)
        raw.execute(
            "INSERT INTO mesh_runtime_config (key, value) VALUES ('a', %s)"
            " ON CONFLICT (key) DO UPDATE SET value = excluded.value",
            [f"{n}"],
        )
        time.sleep(LATEST)
        assert cached.runtime_config.value("a") == n
        assert cached.runtime_config.all() == {"a": n}
    raw.execute("DELETE FROM mesh_runtime_config")
    time.sleep(LATEST)
    assert cached.runtime_config.find("a") is None
    assert cached.runtime_config.all() == {}


@pytest.mark.timing
def test_cache_sees_long_transaction_after_it_commits(storage: MeshStorage, cached: Cached, raw: Raw) -> None:
    with raw.transaction():
        raw.execute("INSERT INTO mesh_state (key, value) VALUES ('a', '')")
        for n in range(3):
            with storage.begin() as uow:
                uow.state.put("b", b"%d" % n)
            assert cached.state.find("a") is None
            assert cached.state.get("b").value == b"%d" % n
    time.sleep(LATEST)
    assert cached.state.get("a").value == b""


@pytest.mark.timing
@pytest.mark.one_server
def test_cache_is_invalidated_by_truncate(storage: MeshStorage, cached: Cached, raw: Raw) -> None:
    fill(storage)
    assert cached.routing_table.find("z") is not None
    raw.execute("TRUNCATE mesh_routing_table")
    time.sleep(LATEST)
    assert cached.routing_table.find("z") is None
    assert cached.routing_table.all() == {}


@pytest.mark.timing
def test_cache_sees_change_of_20000_rows(cached: Cached, raw: Raw) -> None:
    assert cached.state.find("20000") is None
    raw.execute("INSERT INTO mesh_state (key, value) SELECT number::text, '' FROM generate_series(1, 20000) AS number")
    time.sleep(LATEST)
    assert cached.state.find("20000") is not None


def test_cache_sees_write_whose_change_log_entry_was_compacted(
    storage: MeshStorage, unpolled: Cached, raw: Raw
) -> None:
    assert unpolled.state.find("a") is None
    raw.execute("INSERT INTO mesh_state (key, value) VALUES ('a', '')")
    assert eventually(lambda: changes_are_over(raw))
    assert storage.maintain(changes_older_than=timedelta(0)).changes == 1
    assert unpolled.state.find("a") is not None


# Expiry


def test_cache_never_returns_expired_entry(storage: MeshStorage, cached: Cached, raw: Raw) -> None:
    for ttl in (0.5, 2, 10):  # On a busy machine, the entries can expire before they are cached.
        with storage.begin() as uow:
            uow.state.put("a", b"", ttl=ttl)
            expires_at = uow.runtime_config.put("a", 1, ttl=ttl).expires_at
            uow.runtime_config.put("b", 2)
        found = (cached.state.find("a") is not None, cached.runtime_config.all())
        if storage.state.find("a") is not None:
            break
    assert found == (True, {"a": 1, "b": 2})
    over = False
    while not over:
        row = raw.execute("SELECT clock_timestamp() >= %s", [expires_at]).fetchone()
        assert row is not None
        over = row[0]
        state, config, everything = cached.state.find("a"), cached.runtime_config.find("a"), cached.runtime_config.all()
        if over:
            assert (state, config, everything) == (None, None, {"b": 2})
    assert cached.state.find("a") is None


@pytest.mark.timing
@pytest.mark.parametrize("before", [timedelta(hours=1), None])
def test_cache_honors_expiry_shortened_by_another_process(
    storage: MeshStorage, cached: Cached, raw: Raw, before: timedelta | None
) -> None:
    with storage.begin() as uow:
        uow.state.put("a", b"", ttl=before)
    assert cached.state.find("a") is not None
    raw.execute("UPDATE mesh_state SET expires_at = (SELECT clock_timestamp()) + interval '0.1 s'")
    time.sleep(LATEST)
    assert cached.state.find("a") is None


# Closing a cache


def test_cache_is_closed_explicitly_or_with_its_storage(
    open_storage: Open, mesh_storage_url: str, redis_url: str
) -> None:
    with open_storage(mesh_storage_url) as opened:
        one, two = opened.cached(redis_url), opened.cached(redis_url)
        assert (one.state.find("a"), two.state.find("a")) == (None, None)
        one.close()
        one.close()
        with pytest.raises(ClosedError):
            one.state.find("a")
        assert two.state.find("a") is None
    with pytest.raises(ClosedError):
        two.state.find("a")
    with pytest.raises(ClosedError):
        opened.cached(redis_url)


@pytest.mark.timing
def test_app_table_changes_do_not_invalidate_cache_entries(
    storage: MeshStorage, cached: Cached, raw: Raw, mesh_storage_url: str, statements: list[str]
) -> None:
    with storage.begin() as uow:
        uow.state.put("a", b"1")
    raw.execute("CREATE TABLE sites (id int PRIMARY KEY)")
    migrate(mesh_storage_url, lambda op: schema.watch_table(op, "sites"))
    assert cached.state.get("a").value == b"1"
    raw.execute("INSERT INTO sites SELECT generate_series(1, 10001)")
    raw.execute("TRUNCATE sites")
    time.sleep(LATEST)
    statements.clear()
    assert cached.state.get("a").value == b"1"
    assert [statement for statement in statements if LOOK not in statement] == []
