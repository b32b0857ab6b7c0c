"""A database keeps working after `pg_dump` has moved it to another server, and after its schema was renamed."""

import subprocess
import threading
from contextlib import ExitStack

import psycopg
import pytest

from mesh_storage import (
    CompactedError,
    ConflictError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    Message,
    schema,
)
from tests.support.app_migrations import migrate
from tests.support.postgres_servers import new_server, unused_port
from tests.support.processes import eventually
from tests.support.schema_helpers import execute, rows
from tools.test_matrix import find

pytestmark = pytest.mark.one_server


def create_sites(op):
    op.execute("CREATE TABLE sites (id integer PRIMARY KEY)")
    schema.watch_table(op, "sites")


def advance_transaction_id(url, target):
    execute(url, f"DO $$ BEGIN WHILE pg_current_xact_id() < '{target}' LOOP COMMIT; END LOOP; END $$")


def list_keys(batch):
    return [change.key for change in batch.changes]


def run_task(storage):
    """Run a periodic task once, and return the number of its runs."""
    stop = threading.Event()

    def count(uow):
        uow.runtime_config.put("runs", uow.runtime_config.value("runs", 0) + 1)
        stop.set()

    storage.every("count", 0.1, count, grace=0.1, stop=stop)
    return storage.runtime_config.value("runs")


@pytest.fixture
def servers():
    """Yield the URLs of an empty PostgreSQL 15 and an empty PostgreSQL 18."""
    with ExitStack() as stack:
        urls = []
        for version in ("15", "18"):
            programs = find(version) or pytest.skip(f"needs PostgreSQL {version}")
            options = ("-c", "listen_addresses=127.0.0.1", "-c", "autovacuum=off")
            server = stack.enter_context(new_server(programs, *options, port=unused_port()))
            server.create()
            server.start()
            urls.append(server.url)
        yield urls


@pytest.mark.heavy
@pytest.mark.guarantee(name="moving")
@pytest.mark.parametrize("first_id", [1000, 30_000], ids=["lower ids", "higher ids"])
def test_every_feature_works_after_pg_dump_to_a_new_server(servers, redis_url, tmp_path, first_id):  # noqa: PLR0915 - one story
    old, new = servers
    schema.upgrade(old)
    migrate(old, create_sites)
    advance_transaction_id(old, 10_000)
    with MeshStorage.open(old) as storage:
        entry = storage.state.put("compacted", b"old")
        assert storage.maintain(changes_older_than=0).changes
        old_cursor = next(storage.watch("state")).cursor
        storage.state.put("logged", b"old")
        execute(old, "TRUNCATE sites")
        page = storage.state.page(limit=1)
        for name, delay in (("leased", 0), ("delayed", 3600), ("soon", 0.5)):
            storage.messages.send(Message(id=name, from_node="a", to_node="b", content=b""), delay=delay)
        (leased,) = storage.messages.claim("b", limit=1, lease=3600)
        storage.consensus_log.append_entries(1, 0, 0, [(1, 1, "a"), (1, 2, b"b")], 1)
        assert run_task(storage) == 1
        advance_transaction_id(old, 20_000)
        with storage.lease("leader", b"a", ttl=3) as lease:
            old_token = lease.token
            subprocess.run([find("15") / "pg_dump", "--format=custom", "--file", tmp_path / "dump", old], check=True)
        storage.runtime_config.put("runs", "after the dump")
        assert storage.cached(redis_url).runtime_config.value("runs") == "after the dump"
        position = storage.position()
    advance_transaction_id(new, first_id)

    with psycopg.connect(new) as unrelated, ExitStack() as stack:
        unrelated.execute("SELECT pg_current_xact_id()")  # An open transaction holds back the xmin of every cursor.
        subprocess.run([find("18") / "pg_restore", "--exit-on-error", "--dbname", new, tmp_path / "dump"], check=True)
        storage = stack.enter_context(MeshStorage.open(new))
        assert (storage.health().ok, storage.health().advice) == (True, ())
        cached = storage.cached(redis_url)
        assert cached.runtime_config.value("runs") == 1
        mirror = stack.enter_context(storage.mirror("state", poll=0.02))
        unchanged = mirror["logged"]
        watch = storage.watch("state", "sites", poll=0.02)
        first_cursor = next(watch).cursor
        for step in (0, 9_999, 15_000):  # With lower ids, the new server passes the compacted and the logged ones.
            advance_transaction_id(new, step)
            version = storage.state.put("new", b"").version
            assert list_keys(next(watch)) == ["new"]
            assert eventually(lambda version=version: "new" in mirror and mirror["new"].version == version)
            assert cached.state.get("new").version == version
            with pytest.raises(CompactedError, match="restart without a cursor"):
                next(storage.watch("state", after=old_cursor))
        assert mirror["logged"] is unchanged, "the mirror has not reloaded"
        unrelated.rollback()
        execute(new, "INSERT INTO sites VALUES (7)")
        assert list_keys(next(watch)) == ["7"]

        storage.maintain(changes_older_than=0)
        assert rows(new, "SELECT count(*) FROM mesh_changes") == [(0,)]
        with pytest.raises(CompactedError):
            next(storage.watch("state", after=first_cursor))
        with pytest.raises(InvalidInputError, match=r"storage\.position\(\)"):
            storage.run(lambda uow: uow.state.count(), read_only=True, replica=True, after=position)

        assert [item.key for item in storage.state.page(after=page.next, limit=1)] in (["leader"], ["logged"])
        assert [delivery.message.id for delivery in storage.messages.claim("b", limit=9, wait=30)] == ["soon"]
        storage.messages.ack(leased.receipt)
        backlog = storage.messages.backlog("b")
        assert (backlog.leased, backlog.delayed) == (1, 1)
        assert storage.state.put("compacted", b"new", if_version=entry.version).version > old_token
        with pytest.raises(ConflictError):
            storage.state.put("compacted", b"stale", if_version=entry.version)
        with storage.lease("leader", b"b", ttl=10) as lease:
            assert lease.token > old_token
        assert run_task(storage) == 2
        storage.consensus_log.append_entries(2, 2, 1, [(2, 3, "c")], 3)
        assert [logged.entry for logged in storage.consensus_log.range(1, 3)] == ["a", b"b", "c"]


@pytest.mark.parametrize("distance", [10**6, 2**32, 2**40])
def test_cursor_is_refused_after_the_previous_release_has_maintained_a_moved_database(storage, raw, distance):
    raw.execute("UPDATE mesh_changes_epoch SET compacted = pg_current_xact_id()::text::bigint + %s", [distance])
    watch = storage.watch("state", poll=0.02)
    next(watch)
    storage.state.put("seen", b"")
    assert list_keys(next(watch)) == ["seen"]
    storage.state.put("removed", b"")
    raw.execute("DELETE FROM mesh_changes; UPDATE mesh_changes_epoch SET compacted = compacted")
    with pytest.raises(CompactedError):
        next(watch)


@pytest.mark.parametrize("name", ["mesh", '"o\'clock"'])
def test_health_and_errors_point_to_the_repair_of_a_renamed_schema(mesh_storage_url, raw, name):
    migrate(mesh_storage_url, create_sites)
    raw.execute(f'ALTER SCHEMA public RENAME TO {name}; ALTER DATABASE "{raw.info.dbname}" SET search_path = {name}')

    def add_site(uow):
        uow.session.connection().exec_driver_sql("INSERT INTO sites VALUES (7)")

    writes = (lambda uow: uow.state.put("key", b""), add_site)
    with MeshStorage.open(mesh_storage_url) as storage:
        assert not storage.health().ok
        assert "mesh-storage repair" in storage.health().advice[0]
        for write in writes:
            with pytest.raises(MeshStorageError, match="mesh-storage repair"):
                storage.run(write)
        assert schema.repair(mesh_storage_url) == (f"trigger functions of schema {name}",)
        watch = storage.watch("state", "sites", poll=0.02)
        next(watch)
        for write in writes:
            storage.run(write)
        assert list_keys(next(watch)) == ["key", "7"]
        assert storage.health().ok
