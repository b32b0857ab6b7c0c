"""After a standby is promoted, replica reads never return data from a timeline that has diverged from the primary."""

import os
import signal
import time
from datetime import timedelta

import pytest

from mesh_storage import ConflictError, MeshStorage, UnavailableError, UnitOfWork
from tests.postgres.replicas.conftest import Open, put, read, read_from, reasons
from tests.support.postgres_servers import PASSWORD, PostgresServer, Replication, execute, reconfigure
from tests.support.processes import eventually

FILL = "INSERT INTO mesh_state (key, value) SELECT i, repeat('x', 100)::bytea FROM generate_series(1, 9999) i"
"""A statement that advances one server's WAL past the WAL of the other servers."""


def fail_over(servers: Replication, storage: MeshStorage, *followers: PostgresServer) -> None:
    """Kill the primary, promote the first standby, and wait until the storage can write again."""

    def write(uow: UnitOfWork) -> None:
        uow.state.put("k", b"after")

    servers.primary.stop(signal.SIGKILL)
    servers.promote(servers.standbys[0])
    for follower in followers:
        servers.follow(follower)
    storage.run(write, within=30.0)


@pytest.mark.heavy
def test_promoted_standby_is_no_longer_used_for_replica_reads(own_servers: Replication, opens: Open) -> None:
    primary, (gone, other) = own_servers.primary, own_servers.standbys
    with opens(own_servers, replica_timeout=1.0) as storage:
        position = put(storage, b"one history")
        for _ in range(10):
            read(storage, after=position)
        execute(gone, "SELECT pg_promote()")
        execute(gone, "UPDATE mesh_state SET value = 'another history'")
        time.sleep(1.1)  # A verified replica connection is trusted for one second.
        position = put(storage, b"still one history")
        for asked in ({"after": position}, {}, {"max_lag": timedelta(seconds=1)}):
            for _ in range(10):
                assert read_from([other, primary], storage, **asked) == b"still one history"
        assert [each.error is None for each in storage.health().replicas] == [False, True]


@pytest.mark.heavy
@pytest.mark.guarantee(name="failover")
def test_replica_reads_follow_new_primary_after_failover(own_servers: Replication, opens: Open) -> None:
    old, (new, other) = own_servers.primary, own_servers.standbys
    url = own_servers.url(old, new, other, target_session_attrs="read-write")
    with opens(own_servers, url=url, replica_timeout=10.0) as storage:
        before = put(storage, b"before")
        assert read(storage, after=before)[0] == b"before"
        own_servers.await_replay()
        fail_over(own_servers, storage, other)
        after = put(storage, b"after")
        assert before.split("/")[1] != after.split("/")[1], "the timeline is another one"
        for _ in range(10):
            assert read_from([new, other], storage, after=after) == b"after"
            assert read(storage, after=before)[0] in (b"before", b"after")
        assert eventually(lambda: read(storage, after=after)[1] == other.port, 30)
        assert read(storage, max_lag=timedelta(seconds=5))[0] == b"after"


@pytest.mark.heavy
@pytest.mark.usefixtures("unhurried_last_poll")
def test_unprivileged_role_reads_from_primary_until_standby_checkpoints_after_failover(
    own_servers: Replication, opens: Open, caplog: pytest.LogCaptureFixture
) -> None:
    old, (new, other) = own_servers.primary, own_servers.standbys
    execute(old, f"CREATE ROLE plain LOGIN PASSWORD $${PASSWORD}$$")
    execute(old, "GRANT ALL ON ALL TABLES IN SCHEMA public TO plain")
    execute(old, "GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO plain")
    own_servers.await_replay()
    urls = (own_servers.url(old, new, target_session_attrs="read-write"), own_servers.url(other))
    url, replica_url = (each.replace("//postgres:", "//plain:") for each in urls)
    with opens(own_servers, url=url, replica_url=replica_url, replica_timeout=1.0) as storage:
        assert read(storage)[1] == other.port
        fail_over(own_servers, storage, other)
        # The storage trusts the old primary's timeline for one second, and a fast machine finishes this test sooner.
        storage.position()
        position = put(storage, b"new")
        own_servers.await_replay(other)
        assert read(storage, after=position) == (b"new", new.port)
        assert reasons(caplog)[-1:] == ["behind"]
        assert read(storage)[1] == other.port
        execute(new, "CHECKPOINT")
        own_servers.await_replay(other)
        execute(other, "CHECKPOINT")
        assert read(storage, after=position) == (b"new", other.port)


@pytest.mark.heavy
def test_standby_that_follows_old_primary_is_not_used_for_reads(own_servers: Replication, opens: Open) -> None:
    old, (new, other) = own_servers.primary, own_servers.standbys
    own_servers.await_replay()
    execute(new, "SELECT pg_promote()")
    execute(old, "UPDATE mesh_state SET value = 'of the old primary'")
    execute(old, FILL)
    own_servers.await_replay(other)
    with opens(own_servers, url=own_servers.url(new), replica_timeout=0.5) as storage:
        position = put(storage, b"of the new primary")
        for asked in ({"after": position}, {"max_lag": timedelta(hours=1)}):
            for _ in range(3):
                assert read(storage, **asked) == (b"of the new primary", new.port)
        assert storage.health().replicas[-1].lag_bytes is None, "of a timeline that has branched off"


@pytest.mark.heavy
def test_standby_switched_to_another_primary_is_no_longer_read(own_servers: Replication, opens: Open) -> None:
    primary, (new, other) = own_servers.primary, own_servers.standbys
    with opens(own_servers, replica_url=own_servers.url(other), replica_timeout=0.5) as storage:
        assert read(storage, after=put(storage, b"before")) == (b"before", other.port)
        # The old primary keeps writing. If `other` still received that WAL after the promotion, it could pass the start
        # of the new timeline, and would never follow it.
        own_servers.follow(other, new)
        assert eventually(lambda: (primary.port,) not in execute(other, "SELECT sender_port FROM pg_stat_wal_receiver"))
        own_servers.await_replay(new)
        own_servers.promote(new)
        execute(new, FILL)
        own_servers.await_replay(other)
        position = put(storage, b"after")
        time.sleep(1.1)
        for asked in ({"after": position}, {}, {"max_lag": timedelta(seconds=0.5)}):
            assert read(storage, **asked) == (b"after", primary.port)
        [health] = storage.health().replicas
        assert (health.lag_bytes, type(health.error)) == (None, UnavailableError)


@pytest.mark.heavy
def test_demoted_primary_rejects_read_position_from_new_primary(own_servers: Replication, opens: Open) -> None:
    new = own_servers.standbys[0]
    own_servers.await_replay()
    with opens(own_servers, replica_url=None, replica_timeout=0.5) as storage:
        put(storage, b"of the old primary")
        execute(new, "SELECT pg_promote()")
        with opens(own_servers, url=own_servers.url(new), replica_url=None) as its:
            position = put(its, b"of the new primary")
        with pytest.raises(UnavailableError, match="demoted"):
            read(storage, after=position)


@pytest.mark.heavy
@pytest.mark.guarantee(name="failover")
def test_read_after_position_lost_in_failover_raises_conflict(own_servers: Replication, opens: Open) -> None:
    old, (new, other) = own_servers.primary, own_servers.standbys
    for standby in (new, other):
        reconfigure(standby.connect, "ALTER SYSTEM SET primary_conninfo = ''")
    assert eventually(lambda: execute(old, "SELECT count(*) FROM pg_stat_replication") == [(0,)])
    url = own_servers.url(old, new, target_session_attrs="read-write")
    with opens(own_servers, url=url, replica_timeout=0.5) as storage:
        with storage.begin(position=True) as uow:
            for number in range(20):
                uow.state.put(f"lost {number}", os.urandom(100_000))
        fail_over(own_servers, storage)
        with pytest.raises(ConflictError, match="lost"):
            read(storage, after=uow.position)
        assert read(storage)[0] in (b"after", None)


def test_max_lag_read_fails_when_primary_url_points_to_standby(servers: Replication, opens: Open) -> None:
    with (
        opens(servers, url=servers.url(servers.standbys[0]), replica_timeout=0.3) as storage,
        pytest.raises(UnavailableError, match="standby"),
    ):
        read(storage, max_lag=timedelta(seconds=10))
