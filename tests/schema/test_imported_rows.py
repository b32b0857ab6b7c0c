"""Tests that watchers see rows imported from another database, and that sequences continue above their values."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import chain
from pathlib import Path

import psycopg
import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from mesh_storage import CompactedError, ConfigurationError, MeshStorage, Message, schema
from mesh_storage.models import table_names
from mesh_storage.schema.triggers import library_tables as library_triggers
from tests.support.postgres_servers import PostgresServer, new_server, unused_port
from tests.support.processes import eventually
from tests.support.roles import Service
from tests.support.schema_helpers import changed, cursor_of, execute

OPTIONS = ("-c", "wal_level=logical", "-c", "listen_addresses=127.0.0.1", "-c", "wal_retrieve_retry_interval=100ms")


@pytest.fixture
def servers(programs: Path) -> Iterator[tuple[PostgresServer, PostgresServer]]:
    """Yield a server with the schema, and an empty one."""
    with ExitStack() as stack:
        old, new = (stack.enter_context(new_server(programs, *OPTIONS, port=unused_port())) for _ in range(2))
        for server in (old, new):
            server.create()
            server.start()
        schema.upgrade(old.url)
        yield old, new


def follow(new: PostgresServer, old: PostgresServer, published: str) -> None:
    """Subscribe `new` to `old` with logical replication, and wait for the initial copy to finish."""
    execute(old.url, f"CREATE PUBLICATION everything FOR {published}")
    conninfo = sql.Literal(make_conninfo(old.url)).as_string()
    execute(new.url, f"CREATE SUBSCRIPTION upgrade CONNECTION {conninfo} PUBLICATION everything")
    with psycopg.connect(new.url, autocommit=True) as session:
        copying = "SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r'"
        assert eventually(lambda: session.execute(copying).fetchone() is None), new.log()


def copy_schema(programs: Path, old: PostgresServer, new: PostgresServer) -> None:
    with subprocess.Popen([programs / "pg_dump", "-s", old.url], stdout=subprocess.PIPE) as dump:
        subprocess.run([programs / "psql", "-qX", "-v", "ON_ERROR_STOP=1", new.url], stdin=dump.stdout, check=True)


def put(storage: MeshStorage, key: str) -> int:
    """Store a state entry, and return its version."""
    with storage.begin() as uow:
        return uow.state.put(key, b"").version or 0


def send(storage: MeshStorage, *names: str) -> None:
    for name in names:
        with storage.begin() as uow:
            uow.messages.send(Message(id=name, from_node="a", to_node="b", content=b""), key="k")


def assert_received(storage: MeshStorage, *names: str) -> None:
    """Assert that the named messages are delivered in this order."""
    seen: list[str] = []

    def receive() -> bool:
        with storage.begin() as uow:
            deliveries = uow.messages.claim("b", limit=10)
            uow.messages.ack(deliveries)
        seen.extend(each.message.id for each in deliveries)
        return len(seen) >= len(names)

    eventually(receive, 30)
    assert seen == [*names]


@pytest.mark.heavy
@pytest.mark.parametrize("made_by", ["pg_dump", "upgrade"])
def test_logical_replica_can_take_over_without_reusing_versions(
    servers: tuple[PostgresServer, PostgresServer], programs: Path, made_by: str
) -> None:
    old, new = servers
    with MeshStorage.open(old.url) as before:
        send(before, "m0", "m1", "m2")
        first = [put(before, key) for key in ("k0", "k1")]
        if made_by == "pg_dump":
            copy_schema(programs, old, new)
            follow(new, old, "ALL TABLES")
        else:
            schema.upgrade(new.url)
            schema.repair(old.url)  # Move the old server's sequences above the new server's initial values.
            follow(new, old, f"TABLE {', '.join(table_names.SINCE)}")
        with MeshStorage.open(new.url) as after:
            assert after.health().ok
            cursor = cursor_of(after)
            last = put(before, "k0")
            with before.begin() as uow:
                uow.state.delete("k1")
            before.maintain()
            assert eventually(lambda: changed(after, cursor, "state").keys() == {"k0", "k1"}, 30), new.log()
            taken_over = changed(after, cursor, "state")
            assert taken_over["k1"].entry is None
            assert taken_over["k0"].version > max(*first, last)
            execute(new.url, "DROP SUBSCRIPTION upgrade")
            for key in ("k0", "k1"):
                assert put(after, key) > taken_over[key].version
            send(after, "m3", "m4")
            assert_received(after, "m0", "m1", "m2", "m3", "m4")
            assert after.health().ok


def test_row_versions_stay_unique_and_increasing_after_sequence_restart(mesh_storage_url: str) -> None:
    """This simulates concurrent writers on a server that received the rows but not the sequence values."""

    def write(storage: MeshStorage, key: str) -> list[int]:
        versions: list[int] = []
        for _ in range(10):
            versions.append(put(storage, key))
            with storage.begin() as uow:
                uow.state.delete(key)
            versions.append(put(storage, key))
        return versions

    with MeshStorage.open(mesh_storage_url) as storage, ThreadPoolExecutor(4) as threads:
        before = [*threads.map(partial(write, storage), "abcd")]
        execute(mesh_storage_url, "ALTER SEQUENCE mesh_version_seq RESTART")
        after = [*threads.map(partial(write, storage), "abcd")]
    given = [earlier + later for earlier, later in zip(before, after, strict=True)]
    assert given == [sorted(each) for each in given]
    assert len({*chain(*given)}) == 4 * 40


@pytest.mark.parametrize("at", [1, library_triggers.BEGUN + 1], ids=["new", "behind"])
def test_keyed_messages_stay_ordered_when_delivery_sequence_is_rewound(mesh_storage_url: str, at: int) -> None:
    """This happens on a new server, or after switching back to the old server."""
    with MeshStorage.open(mesh_storage_url) as storage:
        send(storage, "m0", "m1", "m2")
        execute(mesh_storage_url, f"ALTER SEQUENCE mesh_deliveries_seq_seq RESTART {at}")
        send(storage, "m3", "m4")
        assert_received(storage, "m0", "m1", "m2", "m3", "m4")


def test_change_log_captures_writes_made_in_replica_session_mode(mesh_storage_url: str) -> None:
    as_replica = "SET session_replication_role = replica"
    with MeshStorage.open(mesh_storage_url) as storage:
        written = [put(storage, key) for key in ("changed", "deleted", "left")]
        cursor = cursor_of(storage)
        change = "UPDATE mesh_state SET value = '2' WHERE key = 'changed'"
        execute(mesh_storage_url, as_replica, change, "DELETE FROM mesh_state WHERE key = 'deleted'")
        found = changed(storage, cursor, "state")
        assert {key: each.entry is None for key, each in found.items()} == {"changed": False, "deleted": True}
        assert min(each.version for each in found.values()) > max(written)
        execute(mesh_storage_url, as_replica, "TRUNCATE mesh_state")
        with pytest.raises(CompactedError):
            changed(storage, cursor, "state")


def test_rows_loaded_by_copy_keep_order_and_reach_change_log(mesh_storage_url: str) -> None:
    """Load rows with COPY, as in `pg_dump --data-only` output, using sequence values from an earlier revision."""
    loaded = {
        "mesh_delivery_lanes (receiver, key)": [("b", "k")],
        "mesh_deliveries (message_id, receiver, seq, state, available_at, key)": [
            (f"m{number}", "b", 700 + number, state, "2020-01-01 00:00+00", "k")
            for number, state in ((2, "waiting"), (1, "waiting"), (0, "queued"))
        ],
        "mesh_changes (xid, number, aggregate, key)": [(2**40, 1, "state", "of another database")],
        "mesh_changes_epoch (compacted)": [(2**40,)],
        "mesh_state (key, value, version)": [("loaded", b"", 7)],
    }
    with MeshStorage.open(mesh_storage_url) as storage:
        cursor = cursor_of(storage)
        with storage.begin() as uow:
            uow.messages.store_many([Message(id=f"m{n}", from_node="a", to_node="b", content=b"") for n in range(3)])
        with psycopg.connect(mesh_storage_url) as owner, owner.cursor() as session:
            for columns, rows in loaded.items():
                with session.copy(f"COPY {columns} FROM STDIN".encode()) as copy:
                    for row in rows:
                        copy.write_row(row)
        send(storage, "m3", "m4")
        assert_received(storage, "m0", "m1", "m2", "m3", "m4")
        assert changed(storage, cursor, "state").keys() == {"loaded"}


def test_health_detects_and_repair_fixes_load_with_triggers_disabled(mesh_storage_url: str, service: Service) -> None:
    with MeshStorage.open(mesh_storage_url) as storage:
        cursor = cursor_of(storage)
        put(storage, "k")
        execute(
            mesh_storage_url,
            "ALTER TABLE mesh_state DISABLE TRIGGER USER",
            "UPDATE mesh_state SET value = 'loaded', version = 4000000000000000",
            "ALTER TABLE mesh_state ENABLE TRIGGER USER",  # pg_dump writes this statement, which loses ENABLE ALWAYS.
            "TRUNCATE mesh_changes_epoch",
            "DROP SEQUENCE mesh_version_seq",  # This happens when only the tables are dumped.
        )
        triggers = (f"trigger mesh_state_{kind} on mesh_state" for kind in ("log", "truncate", "version"))
        broken = ("row in mesh_changes_epoch", "sequence mesh_version_seq", *triggers)
        health = storage.health()
        assert (health.ok, health.broken) == (False, broken)
        assert "mesh-storage repair" in health.advice[0]
        with pytest.raises(ConfigurationError, match="owner"):
            schema.repair(service.url(mesh_storage_url))
        assert schema.repair(mesh_storage_url) == broken
        assert storage.health().ok
        assert schema.repair(mesh_storage_url) == ()
        with pytest.raises(CompactedError):
            changed(storage, cursor, "state")
        with storage.begin() as uow:
            uow.state.delete("k")
        assert put(storage, "k") > 4_000_000_000_000_000
