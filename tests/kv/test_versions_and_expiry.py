"""Tests of row versions, compare-and-set and entry expiry."""

import pickle
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import ConflictError, Mesh, MeshStorage, Node, NotFoundError, Route, StateEntry, UnitOfWork
from tests.support import both_apis
from tests.support.both_apis import Open
from tests.support.helpers import Raw
from tests.support.processes import changes_are_over, eventually

# Shared fixtures
storage = both_apis.storage
unchanged = both_apis.unchanged
uow = both_apis.uow

DAY = timedelta(days=1)
CLOCK_TIMESTAMP = timedelta(microseconds=1)
Value = Callable[[int], Any]


@pytest.fixture(params=["state", "runtime_config"])
def own(request: pytest.FixtureRequest, uow: UnitOfWork) -> Any:
    """Return one of the repositories whose entries may expire."""
    return getattr(uow, request.param)


@pytest.fixture
def value(own: Any) -> Value:
    """Return a function that builds a valid value for the repository: bytes for state, JSON for config."""
    return (lambda number: b"%d" % number) if own._statements.model is StateEntry else (lambda number: number)


def refused(uow: UnitOfWork, work: Callable[[], Any]) -> ConflictError:
    with pytest.raises(ConflictError) as error, uow.savepoint():
        work()
    return error.value


def expire(uow: UnitOfWork, table: str, key: str) -> None:
    """Make an entry expire now, according to the database clock."""
    uow.session.execute(
        text(f"UPDATE {table} SET expires_at = (SELECT clock_timestamp()) WHERE key = :key"), {"key": key}
    )


def test_row_version_increases_with_every_write_including_raw_sql(storage: MeshStorage, raw: Raw) -> None:
    def current() -> int:
        with storage.begin() as uow:
            version = uow.state.get("k").version
        assert version is not None
        return version

    with storage.begin() as uow:
        versions = [uow.state.put("k", b"1").version]
        versions.append(uow.state.put("k", b"1").version)
    for statement in (
        "UPDATE mesh_state SET value = value WHERE key = 'k'",
        "UPDATE mesh_state SET version = 7 WHERE key = 'k'",
        "INSERT INTO mesh_state (key, value) VALUES ('k', '2') ON CONFLICT (key) DO UPDATE SET value = '2'",
    ):
        raw.execute(statement.encode())
        versions.append(current())
    raw.execute("DELETE FROM mesh_state")
    raw.execute("INSERT INTO mesh_state (key, value, version) VALUES ('k', '', 3)")
    versions.append(current())
    assert versions == sorted(set(versions))


def test_every_versioned_model_gets_new_version_on_each_write(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        mesh, nodes = uow.meshes.add(Mesh(name="m")), uow.nodes.add_many([Node(name=n, ip_address="a") for n in "ab"])
        route = uow.routes.add(Route(source_node_id=nodes[0].id, target_node_id=nodes[1].id))
        before = [mesh.version, *(node.row_version for node in nodes), route.version]
        assert None not in before
        for entity in (mesh, *nodes, route):
            uow.repository(type(entity)).update(entity)
        assert [mesh.version, *(node.row_version for node in nodes), route.version] == before
        for entity in (mesh, *nodes, route):
            entity.status = "STATUS_CHANGED"
        for entity in nodes:
            assert uow.nodes.update(entity) is entity
        uow.meshes.update(mesh)
        uow.routes.update(route)
        after = [mesh.version, *(node.row_version for node in nodes), route.version]
        assert all(new > old for new, old in zip(after, before, strict=True) if new and old)
        assert uow.meshes.get(mesh.id).version == mesh.version
        assert [uow.nodes.get(node.id).row_version for node in nodes] == [node.row_version for node in nodes]
        put = [uow.routing_table.put("d", n).version for n in range(2)]
        put += [entry.version for entry in uow.routing_table.put_many({"d": 3})]
        uow.routing_table.replace_all({"d": 4})
        put.append(uow.routing_table.get("d").version)
        assert put == sorted(set(put))
    assert Node(name="n", ip_address="a").row_version is None
    assert StateEntry(key="k", value=b"").version is None


def test_update_of_stale_node_raises_version_conflict(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        made = uow.nodes.add(Node(name="n", ip_address="10.0.0.1"))
    first, second = storage.nodes.get(made.id), storage.nodes.get(made.id)
    with storage.begin() as uow:
        first.port = 1
        uow.nodes.update(first)
    with pytest.raises(ConflictError, match="read it and change it again") as error, storage.begin() as uow:
        second.description = "mine"
        uow.nodes.update(second)
    assert error.value.actual == first.row_version
    with storage.begin() as uow:
        found = uow.nodes.get(made.id)
        assert (found.port, found.description) == (1, "")
        found.description = "mine"
        assert uow.nodes.update(found).port == 1
        # An object that was never read has no version to compare, so it overwrites the stored row.
        written = uow.nodes.update(Node(id=made.id, name="n", ip_address="a"))
        names = ("name", "description", "region_id", "port", "status", "created", "updated", "row_version")
        stored = uow.nodes.get(made.id)
        assert [getattr(written, name) for name in names] == [getattr(stored, name) for name in names]
        assert (written.ip_address, written.port) == ("a", 1)
        uow.nodes.delete(made.id)
        with pytest.raises(NotFoundError):
            uow.nodes.update(found)


def test_session_flush_detects_version_conflict(
    storage: MeshStorage, open_storage: Open, mesh_storage_url: str
) -> None:
    with storage.begin() as uow:
        made = uow.meshes.add(Mesh(name="m"))
    with open_storage(mesh_storage_url) as other:
        with pytest.raises(ConflictError, match="another version"), other.begin() as uow:
            found = uow.session.get(Mesh, made.id)
            assert found is not None
            with storage.begin() as first:
                made.description = "first"
                first.meshes.update(made)
            found.description = "second"
        with other.begin() as uow:
            found = uow.session.get(Mesh, made.id)
            assert found is not None
            found.description = "third"
            uow.session.flush()
            assert found.version is not None
            assert made.version is not None
            assert found.version > made.version
            uow.meshes.update(found)


def test_put_and_delete_with_if_version_require_matching_version(uow: UnitOfWork, own: Any, value: Value) -> None:
    assert refused(uow, lambda: own.put("k", value(1), if_version=5)).actual == 0
    first = own.put("k", value(1), if_version=0)
    assert refused(uow, lambda: own.put("k", value(2), if_version=0)).actual == first.version
    second = own.put("k", value(2), if_version=first.version)
    error = refused(uow, lambda: own.put("k", value(3), if_version=first.version))
    assert error.actual == second.version
    assert "'k'" in str(error)
    assert pickle.loads(pickle.dumps(error)).actual == second.version  # noqa: S301 - trusted data
    assert own.get("k").value == value(2)
    assert refused(uow, lambda: own.delete("k", if_version=first.version)).actual == second.version
    own.delete("k", if_version=second.version)
    assert refused(uow, lambda: own.delete("k", if_version=second.version)).actual == 0
    assert own.put("k", value(4), if_version=0).version > second.version


def test_expired_entry_is_treated_as_missing_by_reads_and_writes(uow: UnitOfWork, own: Any, value: Value) -> None:
    old, kept = own.put("a/1", value(1), ttl=DAY), own.put("a/2", value(2), ttl=DAY)
    assert own.get("a/1").expires_at == old.expires_at > old.updated_at + DAY - timedelta(seconds=1)
    expire(uow, own._statements.table.name, "a/1")
    assert own.find("a/1") is None
    with pytest.raises(NotFoundError):
        own.get("a/1")
    assert (own.count("a/"), [entry.key for entry in own.page("a/").items]) == (1, ["a/2"])
    assert [entry.key for entry in own.stream()] == ["a/2"]
    assert [*own.get_many(["a/1", "a/2"])] == ["a/2"]
    with pytest.raises(NotFoundError):
        own.delete("a/1")
    for work in (
        lambda: own.put("a/1", value(2), if_version=old.version),
        lambda: own.touch("a/1", if_version=old.version, ttl=DAY),
        lambda: own.delete("a/1", if_version=old.version),
    ):
        assert refused(uow, work).actual == 0
    assert own.delete_prefix("a/1") == 0
    again = own.put("a/1", value(3), if_version=0)
    assert (again.expires_at, again.version > kept.version) == (None, True)
    assert again.created_at > old.created_at


@pytest.mark.timing
def test_ttl_uses_current_time_not_transaction_start_time(uow: UnitOfWork) -> None:
    uow.state.put("k", b"", ttl=CLOCK_TIMESTAMP)
    assert uow.state.find("k") is None
    uow.session.execute(text("SELECT pg_sleep(0.2)"))
    entry = uow.state.put("k", b"", ttl=timedelta(seconds=0.1), if_version=0)
    assert entry.expires_at is not None
    started = uow.session.execute(text("SELECT now()")).scalar_one()
    assert entry.expires_at - started > timedelta(seconds=0.3)


def test_put_without_ttl_clears_previous_expiry(own: Any, value: Value) -> None:
    first = own.put("k", value(1), ttl=DAY)
    assert own.put("k", value(1)).expires_at is None
    assert own.get("k").expires_at is None
    assert own.put("k", value(1), ttl=DAY, if_version=own.get("k").version).expires_at > first.expires_at
    (many,) = own.put_many({"k": value(2)})
    assert many.expires_at is None
    several = own.put_many({"k": value(2), "l": value(3)}, ttl=DAY)
    found = own.get_many(["k", "l"])
    assert [found[entry.key].expires_at for entry in several] == [entry.expires_at for entry in several]
    assert None not in [entry.expires_at for entry in several]


def test_touch_changes_expiry_but_keeps_version(uow: UnitOfWork, own: Any, value: Value) -> None:
    first = own.put("k", value(1), ttl=DAY)
    touched = own.touch("k", if_version=first.version, ttl=2 * DAY)
    assert (touched.version, touched.value, touched.updated_at) == (first.version, first.value, first.updated_at)
    assert touched.expires_at > first.expires_at + DAY - timedelta(seconds=1)
    for _ in range(2):  # In the second iteration, the entry already has no expiry.
        lasting = own.touch("k", if_version=first.version, ttl=None)
        assert (lasting.version, lasting.expires_at) == (first.version, None)
    assert own.get("k").expires_at is None
    assert refused(uow, lambda: own.touch("k", if_version=first.version + 1, ttl=DAY)).actual == first.version


def test_get_many_and_delete_prefix_handle_several_keys_in_one_call(own: Any, value: Value) -> None:
    own.put_many({key: value(1) for key in ("a%", "ab", "b", "é")})
    assert [*own.get_many(["é", "nothing", "a%", "é"])] == ["é", "a%"]
    assert own.get_many([]) == {}
    assert own.delete_prefix("a%") == 1
    assert own.delete_prefix("nothing") == 0
    assert own.delete_prefix("") == 3
    assert own.count() == 0


def test_state_check_locks_entry_until_transaction_ends(
    storage: MeshStorage, open_storage: Open, mesh_storage_url: str
) -> None:
    with storage.begin() as uow:
        entry = uow.state.put("k", b"1")
    assert entry.version is not None
    with open_storage(mesh_storage_url, lock_timeout=0.2) as other, storage.begin() as uow:
        uow.state.check("k", version=entry.version)
        with pytest.raises(Exception, match="lock_timeout"), other.begin() as second:
            second.state.put("k", b"2")
        uow.state.check("k", version=entry.version)
    with storage.begin() as uow:
        put = uow.state.put("k", b"2")
        assert refused(uow, lambda: uow.state.check("k", version=entry.version or 0)).actual == put.version
        assert refused(uow, lambda: uow.state.check("nothing", version=1)).actual == 0


def test_maintain_deletes_expired_entries_and_old_change_log_rows(storage: MeshStorage, mesh_storage_url: str) -> None:
    with storage.begin() as uow:
        uow.state.put_many({str(n): b"" for n in range(20)}, ttl=CLOCK_TIMESTAMP)
        uow.runtime_config.put("c", 1, ttl=CLOCK_TIMESTAMP)
        uow.state.put("kept", b"", ttl=DAY)
    made = storage.maintain()
    assert (made.expired, made.changes, made.messages) == (21, 0, 0)
    with psycopg.connect(mesh_storage_url) as connection:
        assert connection.execute("SELECT key FROM mesh_state").fetchall() == [("kept",)]
        assert eventually(lambda: changes_are_over(connection))
    assert storage.maintain(changes_older_than=timedelta(0)).changes == 43
    assert not storage.maintain()
