"""Tests for upgrading the legacy Go service's database while it writes, without changing rows or other objects."""

import logging
import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import psycopg
import pytest

from mesh_storage import MeshStorage, Message, schema
from mesh_storage.models import Base
from tests.schema import legacy
from tests.support.processes import eventually
from tests.support.schema_helpers import check, downgrade, execute, preset, rows

# Selects the file nodes and TOAST tables of all tables. A changed value means that the table was rewritten.
FILES = """
    SELECT oid::regclass::text, relfilenode, reltoastrelid FROM pg_class
    WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace ORDER BY 1
"""
STALE = "SELECT term, index, entry FROM mesh_consensus_log_stale ORDER BY index, term, set_aside_at"


@pytest.mark.heavy
@pytest.mark.guarantee(name="adoption")
def test_legacy_data_survives_upgrade_to_head_and_downgrade_to_base(legacy_url: str) -> None:
    before, files = (legacy.rows(legacy_url), legacy.others(legacy_url)), rows(legacy_url, FILES)
    structure = legacy.structure(legacy_url)
    assert all(before[0].values())
    schema.upgrade(legacy_url)
    assert (legacy.rows(legacy_url), legacy.others(legacy_url)) == before
    assert {*files} <= {*rows(legacy_url, FILES)}
    check(legacy_url)
    assert [(term, index) for term, index, _ in rows(legacy_url, STALE)] == legacy.STALE
    kept = rows(legacy_url, "SELECT term, index FROM mesh_consensus_log ORDER BY index")
    assert kept == [(1, 1), (1, 2), (7, 3), (2, 4), (3, 5), (7, 9), (2**63 - 1, 2**63 - 1)]
    downgrade(legacy_url, "base")
    assert [
        row for row in legacy.structure(legacy_url) if row[1] not in {"mesh_alembic_version", "mesh_revision"}
    ] == structure
    assert (legacy.rows(legacy_url), legacy.others(legacy_url)) == before


@pytest.mark.heavy
def test_legacy_schema_is_restored_after_repeated_upgrades_and_downgrades(legacy_url: str) -> None:
    structure = legacy.structure(legacy_url)
    schema.upgrade(legacy_url)
    schema.downgrade("0001", legacy_url)
    schema.upgrade(legacy_url)
    schema.downgrade("0001", legacy_url)
    schema.downgrade("base", legacy_url)
    assert [
        row for row in legacy.structure(legacy_url) if row[1] not in {"mesh_alembic_version", "mesh_revision"}
    ] == structure


@pytest.mark.heavy
def test_adopted_database_has_same_indexes_and_constraints_as_fresh_database(
    legacy_url: str, mesh_storage_url: str
) -> None:
    def keys(url: str) -> set[tuple[str, ...]]:
        # An ID check contains a cast if the column's type is a domain.
        return {
            tuple(re.sub(r"::text|[() ]", "", str(value)) for value in row)
            for row in legacy.structure(url)
            if row[0] != "column"
        }

    schema.upgrade(legacy_url)
    new, adopted = keys(mesh_storage_url), keys(legacy_url)
    assert new - adopted == set()
    assert {row[2] for row in adopted - new if row[1] in Base.metadata.tables} == {"nodes_region_id_fkey"}


@pytest.mark.heavy
@pytest.mark.guarantee(name="adoption")
def test_legacy_go_statements_work_at_every_revision(legacy_url: str) -> None:
    with psycopg.connect(legacy_url, autocommit=True) as connection:
        for number, revision in enumerate(schema.revisions()):
            schema.upgrade(legacy_url, revision)
            for sql, parameters in legacy.statements(number):
                for _ in range(2 if "ON CONFLICT" in sql else 1):
                    assert connection.execute(sql.encode(), parameters).rowcount > 0, (revision, sql)


@pytest.mark.heavy
@pytest.mark.guarantee(name="adoption")
def test_upgrade_treats_naive_legacy_timestamps_as_utc(legacy_url: str) -> None:
    preset(legacy_url, "timezone", "Asia/Tokyo")
    schema.upgrade(f"{legacy_url}&options=-c%20timezone%3DAmerica/New_York")
    with MeshStorage.open(legacy_url) as storage, storage.unit_of_work() as uow:
        mesh = uow.meshes.get(legacy.ulid("mesh", 1))
    assert mesh.created == mesh.updated == datetime(2024, 10, 27, 2, 30, 0, 123456, tzinfo=UTC)


@pytest.mark.heavy
@pytest.mark.guarantee(name="adoption")
def test_repositories_work_on_adopted_legacy_database(legacy_url: str) -> None:
    schema.upgrade(legacy_url)
    with MeshStorage.open(legacy_url) as storage:
        assert storage.health().ok
        with storage.begin() as uow:
            assert uow.messages.get("\t").content == b"\0" * 100_000
            uow.messages.store(Message(id="new", from_node="a", to_node="b", content=b""))
            assert uow.consensus_log.get(3).term == 7
            node = uow.nodes.get_by_name("by the defaults")
            assert node.port == 8443
            uow.nodes.delete(node.id)


def test_upgrade_renames_legacy_constraints_to_standard_names(legacy_url: str) -> None:
    renamed = {
        "mesh_pkey": ("mesh", "primary"),
        "mesh_mesh_name_key": ("mesh", "uq_mesh_name"),
        "nodes_node_name_key": ("nodes", "Unique Name"),
        "routes_source_node_id_fkey": ("routes", "fk_source"),
        "mesh_consensus_log_pkey": ("mesh_consensus_log", "pk_log"),
    }
    for ours, (table, theirs) in renamed.items():
        execute(legacy_url, f'ALTER TABLE {table} RENAME CONSTRAINT {ours} TO "{theirs}"')
    schema.upgrade(legacy_url, "0029")  # The next revision drops the constraint on the node name.
    names = legacy.names(legacy_url, "constraint")
    assert renamed.keys() <= names
    assert names.isdisjoint(theirs for _, theirs in renamed.values())


@pytest.mark.heavy
def test_adoption_with_missing_legacy_index_does_not_block_on_writers(legacy_url: str) -> None:
    execute(legacy_url, "DROP INDEX idx_mesh_messages_timestamp")
    with psycopg.connect(legacy_url) as writer:
        writer.execute("INSERT INTO mesh_messages VALUES ('open', 'a', 'b', '', 1)")
        schema.upgrade(legacy_url, "0001")  # The writer's transaction is still open.
        writer.commit()
    schema.upgrade(legacy_url)
    assert not [name for name in legacy.names(legacy_url, "index") if name.startswith("idx_")]


@pytest.mark.heavy
def test_upgrade_adopts_legacy_database_with_missing_tables(legacy_url: str) -> None:
    execute(legacy_url, "DROP TABLE mesh_runtime_config, mesh_state, routes")
    messages = "SELECT id, from_node, to_node, content, timestamp, created_at FROM mesh_messages ORDER BY id"
    before = rows(legacy_url, messages)
    schema.upgrade(legacy_url)
    check(legacy_url)
    assert rows(legacy_url, messages) == before


@pytest.mark.heavy
def test_migrations_preserve_custom_autovacuum_parameters(legacy_url: str) -> None:
    options = "SELECT unnest(reloptions) FROM pg_class WHERE oid = 'mesh_messages'::regclass ORDER BY 1"
    theirs = [("autovacuum_vacuum_scale_factor=0.3",), ("fillfactor=95",)]
    execute(legacy_url, "ALTER TABLE mesh_messages SET (autovacuum_vacuum_scale_factor = 0.3, fillfactor = 95)")
    schema.upgrade(legacy_url)
    assert rows(legacy_url, options) == sorted([*theirs, ("autovacuum_vacuum_threshold=1000",)])
    downgrade(legacy_url, "0013")
    assert rows(legacy_url, options) == theirs


@pytest.mark.heavy
def test_upgrade_archives_duplicate_log_entries_inserted_during_index_build(legacy_url: str) -> None:
    building = """
        SELECT FROM pg_stat_progress_create_index WHERE relid = 'mesh_consensus_log'::regclass
        AND phase = 'waiting for writers before build' AND datname = current_database()
    """
    schema.upgrade(legacy_url, "0006")
    before = legacy.rows(legacy_url)["mesh_consensus_log"]
    with ThreadPoolExecutor(1) as threads, psycopg.connect(legacy_url) as writer:
        # These rows are invisible when stale entries are moved, but are committed before the index is built.
        writer.execute("INSERT INTO mesh_consensus_log VALUES (1, 9, '\"late\"'), (8, 4, '\"of a later term\"')")
        upgrade = threads.submit(schema.upgrade, legacy_url)
        assert eventually(lambda: bool(rows(legacy_url, building)), 30)
        writer.commit()
        upgrade.result(60)
    stale = [(term, index) for term, index, _ in rows(legacy_url, STALE)]
    assert sorted(stale) == sorted([*legacy.STALE, (1, 9), (2, 4)])
    after = legacy.rows(legacy_url)["mesh_consensus_log"]
    assert len(after) == len(before) + 2
    assert set(before) < set(after)
    with MeshStorage.open(legacy_url) as storage, storage.unit_of_work() as uow:
        assert uow.consensus_log.get(4).entry == "of a later term"
        assert uow.consensus_log.get(9).term == 7


@pytest.mark.heavy
def test_rerun_upgrade_archives_reinserted_stale_log_entry(legacy_url: str) -> None:
    schema.upgrade(legacy_url, "0009")
    execute(
        legacy_url,
        "DROP INDEX mesh_consensus_log_index_key",
        "UPDATE mesh_alembic_version SET version_num = '0006'",
        "INSERT INTO mesh_consensus_log VALUES (1, 3, '\"again\"')",
    )
    schema.upgrade(legacy_url)
    entries = [entry for term, index, entry in rows(legacy_url, STALE) if (term, index) == (1, 3)]
    assert entries == [{"term": 1, "index": 3}, "again"]


WRITERS = 2
LONGEST_WAIT_S = 1.0
"""The time by which a statement may exceed its normal duration."""


def write(url: str, first: int, ends: threading.Event) -> tuple[int, list[float]]:
    """Repeat the legacy Go service's statements. Return the number of rounds and each statement's longest time."""
    rounds, longest = 0, [0.0] * len(legacy.statements(0))
    with psycopg.connect(url, autocommit=True, prepare_threshold=2) as connection:
        while not ends.is_set():
            for position, (sql, parameters) in enumerate(legacy.statements(first + rounds)):
                began = time.perf_counter()
                connection.execute(sql.encode(), parameters)
                longest[position] = max(longest[position], time.perf_counter() - began)
            rounds += 1
    return rounds, longest


def lock(url: str, ends: threading.Event) -> int:
    """Repeatedly hold table locks in a long transaction, and return the number of transactions."""
    transactions = 0
    with psycopg.connect(url) as other:
        while not ends.wait(0.05):
            other.execute("UPDATE nodes SET port = port WHERE node_name = 'by the defaults'")
            other.execute("SELECT count(*) FROM routes")
            other.execute("INSERT INTO mesh_messages VALUES ('long', 'a', 'b', '', 1) ON CONFLICT DO NOTHING")
            ends.wait(0.15)
            other.execute("UPDATE mesh SET status = status WHERE mesh_name = 'mesh'")
            other.commit()
            transactions += 1
    return transactions


def beside(url: str, first: int, work: Callable[[], object]) -> tuple[int, list[float]]:
    """Run `work` while other sessions write. Return the number of rounds and each statement's longest time."""
    ends = threading.Event()
    with ThreadPoolExecutor(WRITERS + 1) as threads:
        writing = [threads.submit(write, url, first + 1_000_000 * number, ends) for number in range(WRITERS)]
        locking = threads.submit(lock, url, ends)
        try:
            time.sleep(2)  # Wait until the writers have prepared their statements.
            work()
        finally:
            ends.set()
        assert locking.result()
        rounds, longest = zip(*(each.result() for each in writing), strict=True)
    assert min(rounds) > 10
    return sum(rounds), [max(times) for times in zip(*longest, strict=True)]


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_upgrade_of_large_legacy_table_does_not_stall_writers(legacy_url: str) -> None:
    total = "SELECT count(*), sum(hashtext((id, from_node, to_node, content, timestamp, created_at)::text))"
    of_old = f"{total} FROM mesh_messages WHERE id NOT LIKE 'go-%' AND id <> 'long'"
    execute(
        legacy_url,
        "INSERT INTO mesh_messages SELECT 'old-' || n, 'node-' || n % 97, 'node-' || n % 89, "
        "decode(repeat(md5(n::text), 16), 'hex'), n / 10 FROM generate_series(1, 250000) AS n",
        "INSERT INTO mesh_consensus_log SELECT 1 + n / 1000, 10 + n, '{}' FROM generate_series(1, 50000) AS n",
        "ANALYZE",
    )
    before = rows(legacy_url, of_old)
    earlier, normal = beside(legacy_url, 0, lambda: None)
    later, longest = beside(legacy_url, 100_000_000, lambda: schema.upgrade(legacy_url))
    waits = [during - usual for during, usual in zip(longest, normal, strict=True)]
    assert max(waits) < LONGEST_WAIT_S, legacy.statements(0)[waits.index(max(waits))]
    assert rows(legacy_url, of_old) == before
    logged = f"SELECT count(*) FROM mesh_consensus_log WHERE index >= {legacy.FIRST_LOG_INDEX} AND term = 9000000"
    assert rows(legacy_url, logged) == [(earlier + later,)]


@pytest.mark.heavy
def test_upgrade_waiting_for_long_transaction_does_not_block_other_writers(
    legacy_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Without retries, every session queued behind the migration's lock request would wait as long as the migration."""
    slowest = 0.0
    with (
        caplog.at_level(logging.INFO, "mesh_storage"),
        ThreadPoolExecutor(1) as threads,
        psycopg.connect(legacy_url) as holder,
        psycopg.connect(legacy_url, autocommit=True) as writer,
    ):
        holder.execute("SELECT count(*) FROM mesh, nodes, mesh_messages")
        upgrade = threads.submit(schema.upgrade, legacy_url)
        ends = time.monotonic() + 4
        while time.monotonic() < ends:
            started = time.perf_counter()
            writer.execute("INSERT INTO mesh_messages VALUES ('x', 'a', 'b', '', 1) ON CONFLICT DO NOTHING")
            writer.execute("UPDATE nodes SET port = port")
            slowest = max(slowest, time.perf_counter() - started)
        assert not upgrade.done()
        holder.rollback()
        upgrade.result(60)
    assert [vars(record)["event"] for record in caplog.records].count("retry") > 1
    assert slowest < LONGEST_WAIT_S
