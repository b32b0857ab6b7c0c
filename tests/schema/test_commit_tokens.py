"""The table of commit tokens needs no grant, is closed to tenants, and stays small."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, backup, schema
from mesh_storage._postgres.transaction import states
from tests.support.helpers import opened
from tests.support.postgres_servers import new_server, unused_port
from tests.support.tcp_proxy import CommitRelay, relayed

pytestmark = pytest.mark.one_server

TOKENS = "SELECT count(*) FROM mesh_commits WHERE complete_since IS NULL"
EXPIRED = """
    INSERT INTO mesh_commits (expires_at) SELECT now() - n * interval '1 ms' FROM generate_series(1, %s) AS n
"""
ROWS_READ = "SELECT pg_stat_get_xact_tuples_returned('mesh_commits_pkey'::regclass)"


def value(connection, query):
    return connection.execute(query).fetchone()[0]


def put(uow):
    uow.state.put("a", b"")


@pytest.fixture
def tenant(raw):
    """Yield a role that has every privilege on existing and new tables."""
    name = f"tenant_{os.urandom(4).hex()}"
    raw.execute(f"CREATE ROLE {name}; GRANT ALL ON mesh_state TO {name}")
    raw.execute(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {name}")
    yield name
    raw.execute(f"RESET ROLE; DROP OWNED BY {name}; DROP ROLE {name}")


@pytest.mark.parametrize("made_by", ["upgrade", "restore"])
def test_tenant_cannot_disturb_the_tokens_of_others(mesh_storage_url, raw, tenant, tmp_path, made_by):
    if made_by == "restore":
        backup.backup(mesh_storage_url, tmp_path / "backup")
    schema.downgrade("0039" if made_by == "upgrade" else "base", url=mesh_storage_url)
    if made_by == "restore":
        backup.restore(mesh_storage_url, tmp_path / "backup")
    schema.upgrade(mesh_storage_url)
    with MeshStorage.open(mesh_storage_url) as storage:
        storage.run(put)
    raw.execute(f"SET ROLE {tenant}")
    before = raw.execute("TABLE mesh_commits ORDER BY id").fetchall()
    for statement in ("DELETE FROM mesh_commits", "UPDATE mesh_commits SET stored = false", "TRUNCATE mesh_commits"):
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            raw.execute(statement)
    raw.execute("SELECT mesh_prune_commits(1000)")
    raw.execute("SELECT mesh_settle_commit(date_part('epoch', expires_at), id) FROM mesh_commits WHERE stored")
    assert raw.execute("TABLE mesh_commits ORDER BY id").fetchall() == before


def test_run_settles_a_commit_without_any_grant_on_the_tokens(mesh_storage_url, service, raw, tenant, tmp_path):
    calls = []

    def work(uow):
        uow.session.execute(text(f"SET LOCAL ROLE {tenant}"))
        calls.append(put(uow))

    url = service.url(mesh_storage_url)
    raw.execute(f"GRANT {tenant} TO {psycopg.conninfo.conninfo_to_dict(url)['user']}")
    raw.execute("ALTER TABLE mesh_state ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON mesh_state USING (key = 'a')")
    assert not value(raw, "SELECT count(*) FROM pg_class, aclexplode(relacl) WHERE relname = 'mesh_commits'")
    with relayed(url, tmp_path, CommitRelay) as relay, MeshStorage.open(relay.url) as storage:
        relay.faults.append("reply")
        storage.run(work)
    assert (len(calls), relay.count) == (1, 1)


def test_roles_grants_the_functions_if_public_has_lost_them(mesh_storage_url, raw, tenant):
    raw.execute("REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC")
    schema.grants(mesh_storage_url, service=tenant, apply=True)
    allowed = f"has_function_privilege('{tenant}', oid, 'EXECUTE')"
    assert value(raw, f"SELECT count(*) FROM pg_proc WHERE proname ~ '^mesh_' AND {allowed}") == 3


@pytest.mark.parametrize("isolation", ["read committed", "serializable"])
def test_commits_prune_the_table_without_conflicts(mesh_storage_url, raw, monkeypatch, isolation):
    def write(key):
        for _ in range(50):
            storage.run(lambda uow: uow.session.scalar(text("SELECT pg_current_xact_id()")), **options)
        return key

    options = {"attempts": 1, "isolation": isolation}
    raw.execute("DELETE FROM mesh_commits WHERE complete_since IS NULL")
    raw.execute(EXPIRED, [5000])
    monkeypatch.setattr(states, "_COMMITS_PER_PRUNING", 1)
    with opened(mesh_storage_url) as storage, ThreadPoolExecutor(4) as threads:
        assert [*threads.map(write, "abcd")] == [*"abcd"]
    assert (value(raw, TOKENS), value(raw, f"{TOKENS} AND stored")) == (200, 200)


def test_pruning_does_not_pass_over_the_rows_that_an_old_snapshot_keeps(mesh_storage_url, raw):
    raw.execute("SELECT setseed(0); UPDATE mesh_commits SET expires_at = 'epoch' WHERE complete_since IS NOT NULL")
    raw.execute(EXPIRED, [20_000])
    with psycopg.connect(mesh_storage_url) as old:
        old.execute("SET TRANSACTION ISOLATION LEVEL repeatable read; SELECT 1")
        raw.execute("SELECT mesh_prune_commits(19900)")
        with raw.transaction():
            before = value(raw, ROWS_READ)
            raw.execute("SELECT mesh_prune_commits(1000)")
            assert 100 <= value(raw, ROWS_READ) - before < 110
    assert not value(raw, f"{TOKENS} AND NOT stored")


def test_pruning_continues_after_the_clock_was_set_back(raw):
    raw.execute("UPDATE mesh_commits SET expires_at = now() + interval '1 day' WHERE complete_since IS NOT NULL")
    raw.execute(EXPIRED, [10])
    raw.execute("SELECT mesh_prune_commits(1000)")
    assert not value(raw, f"{TOKENS} AND NOT stored")


@pytest.mark.heavy
@pytest.mark.timeout(1800)
def test_table_has_stopped_growing_after_a_million_runs(programs, monkeypatch):
    monkeypatch.setattr(states, "RETENTION_S", 0.0)  # One attempt counts as 2 s.
    sizes = []
    with new_server(programs, "-c", "autovacuum_naptime=1s", "-c", "fsync=off", port=unused_port()) as server:
        server.create()
        server.start()
        schema.upgrade(server.url)
        with MeshStorage.open(server.url) as storage, psycopg.connect(server.url, autocommit=True) as admin:
            started = time.monotonic()
            for _ in range(10):
                for _ in range(100_000):
                    storage.run(lambda uow: uow.node_states.put("a", {}), attempts=1)
                sizes.append(value(admin, "SELECT pg_total_relation_size('mesh_commits')"))
    print(f"{time.monotonic() - started:.0f} s; bytes after each 100,000 runs: {sizes}")
    # Without pruning, the table would double in the second half, to about 100 MB. A single size is no baseline, because
    # a vacuum may just have truncated the table.
    assert sizes[-1] <= 1.25 * max(sizes[:5])
    assert sizes[-1] < 10_000_000
