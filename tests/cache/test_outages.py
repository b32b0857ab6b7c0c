"""Tests of cached reads when Redis or the database is down, slow or full, or when Redis has stale or corrupt data."""

import asyncio
import itertools
import re
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from mesh_storage import Cached, Mesh, MeshStorage, Message, UnavailableError
from mesh_storage.aio import AsyncMeshStorage
from tests.cache.conftest import NEVER, POLL, put
from tests.support.both_apis import Open
from tests.support.helpers import Raw
from tests.support.processes import eventually
from tests.support.redis_server import PASSWORD, RedisServer, redis_cluster
from tests.support.tcp_proxy import Relay, relayed

DOCUMENT = Path(__file__).parents[2] / "docs" / "caching.md"


def warnings(caplog: pytest.LogCaptureFixture) -> list[dict[str, Any]]:
    """Return the cache log records, after checking that they do not contain the password."""
    found = [vars(record) for record in caplog.records if vars(record).get("event") == "cache"]
    assert PASSWORD not in repr(found)
    assert PASSWORD not in caplog.text
    return found


def check_all_is_well(storage: MeshStorage, cached: Cached, start: int = 0) -> None:
    """Write several values, and check that the cache returns each of them."""
    for n in range(start, start + 4):
        put(storage, n)
        for _ in range(3):
            assert cached.runtime_config.value("a") == n


@pytest.mark.timing
def test_cached_reads_fall_back_to_database_while_redis_is_down(
    storage: MeshStorage, redis: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    cached = storage.cached(redis.url, poll=POLL)
    check_all_is_well(storage, cached)
    redis.kill()
    check_all_is_well(storage, cached, 10)
    assert [record["levelname"] for record in warnings(caplog)] == ["WARNING"]
    redis.start()
    time.sleep(1.1)  # After a failure, the cache does not contact Redis for one second.
    check_all_is_well(storage, cached, 20)
    with redis.client as client:
        assert client.dbsize() == 1
    assert len(warnings(caplog)) == 1


def test_cache_tolerates_unreachable_redis_and_wrong_password(
    storage: MeshStorage, redis: RedisServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for url in (f"unix://:s3cret%2Fof%3Aredis@{tmp_path}/none.sock", redis.url.replace("@", "x@")):
        caplog.clear()
        cached = storage.cached(url)
        check_all_is_well(storage, cached)
        assert [record["error"] for record in warnings(caplog)] in (["AuthenticationError"], ["ConnectionError"])
        assert PASSWORD not in repr(cached)


@pytest.mark.heavy
def test_frozen_redis_only_briefly_delays_cached_reads(
    storage: MeshStorage, redis: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    cached = storage.cached(redis.hasty_url)
    check_all_is_well(storage, cached)
    with redis.frozen():
        begun = time.monotonic()
        reads = 0
        while time.monotonic() < begun + 2:
            assert cached.runtime_config.value("a") == 3
            reads += 1
        put(storage, 4)
        assert cached.runtime_config.value("a") == 4
    assert len(warnings(caplog)) == 1
    assert reads > 20  # The cache retries Redis about once per second, with a timeout of 0.1 s.
    assert cached.runtime_config.value("a") == 4
    time.sleep(1.1)
    check_all_is_well(storage, cached, 20)


@pytest.mark.timing
def test_cache_honors_socket_timeout_in_redis_url(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(f"{redis.hasty_url}?socket_timeout=0.6&socket_connect_timeout=20")
    put(storage, 1)
    assert cached.runtime_config.value("a") == 1
    with redis.frozen():
        begun = time.monotonic()
        assert cached.runtime_config.value("a") == 1
        assert time.monotonic() >= begun + 0.6


def test_cached_reads_work_when_redis_rejects_writes(
    storage: MeshStorage, redis: RedisServer, caplog: pytest.LogCaptureFixture
) -> None:
    cached = storage.cached(redis.url)
    check_all_is_well(storage, cached)
    with redis.client as client:
        client.config_set("maxmemory", 1)
        check_all_is_well(storage, cached, 10)
        client.config_set("maxmemory", 0)
        client.replicaof("127.0.0.1", 1)
        check_all_is_well(storage, cached, 20)
        client.replicaof("NO", "ONE")
    check_all_is_well(storage, cached, 30)
    assert len(warnings(caplog)) == 1


@pytest.mark.timing
def test_documented_redis_acl_suffices_and_denied_writes_are_throttled(
    storage: MeshStorage, redis: RedisServer
) -> None:
    (rule,) = re.findall(r"`ACL SETUSER mesh on >PASSWORD (.*?)`", DOCUMENT.read_text())
    put(storage, 1)
    with redis.client as client:

        def count(command: str, what: str) -> int:
            return int(client.info("commandstats").get(f"cmdstat_{command}", {}).get(what, 0))

        client.execute_command("ACL", "SETUSER", "mesh", "on", ">pw", *rule.split())
        client.execute_command("ACL", "SETUSER", "reader", "on", ">pw", "~*", "+get")
        cached, refused = (
            storage.cached(re.sub("//.*@", f"//{name}:pw@", redis.url), poll=NEVER) for name in ("mesh", "reader")
        )
        for _ in range(100):
            assert cached.runtime_config.value("a") == 1
        assert (count("eval", "calls"), count("get", "calls")) == (1, 100)
        begun = time.monotonic()
        for number in range(100):
            assert refused.runtime_config.value(f"none {number}", None) is None
        assert count("eval", "rejected_calls") <= 1 + (time.monotonic() - begun)


@pytest.mark.timing
def test_cache_works_through_any_redis_cluster_node(storage: MeshStorage) -> None:
    put(storage, 1)
    with redis_cluster() as nodes:
        for node in nodes:
            cached = storage.cached(node.tcp_url, poll=NEVER)
            for _ in range(3):
                assert [cached.runtime_config.value(name, None) for name in "abcdefgh"] == [1, *[None] * 7]
        sizes = []
        for node in nodes:
            with node.client as client:
                sizes.append(client.dbsize())
        assert sorted(sizes) == [0, 8]


@pytest.mark.timing
def test_concurrent_redis_cluster_redirects_are_not_logged_as_failures(
    storage: MeshStorage, mesh_storage_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def read_at_once(url: str) -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as opened:
            cached = opened.cached(url, poll=NEVER)
            for _ in range(3):
                assert await asyncio.gather(*(cached.runtime_config.value("a") for _ in range(16))) == [1] * 16

    put(storage, 1)
    with redis_cluster() as nodes:
        for node in nodes:
            asyncio.run(read_at_once(node.tcp_url))
    assert not [record for record in caplog.records if vars(record).get("event") == "cache"]


def test_redis_cluster_redirect_during_concurrent_reads_closes_every_socket(
    storage: MeshStorage, mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    writers = []
    writelines = asyncio.StreamWriter.writelines

    def record(writer: asyncio.StreamWriter, data: Any) -> None:
        writers.append(writer)
        writelines(writer, data)

    async def read_staggered(url: str) -> None:
        async with AsyncMeshStorage.open(mesh_storage_url) as opened:
            cached = opened.cached(url, poll=NEVER)
            reads = []
            for _ in range(60):
                reads.append(asyncio.create_task(cached.runtime_config.value("a")))
                await asyncio.sleep(0)  # Each read is at a different step when the redirect arrives.
            assert await asyncio.gather(*reads) == [1] * 60

    monkeypatch.setattr(asyncio.StreamWriter, "writelines", record)
    put(storage, 1)
    with redis_cluster() as nodes:
        for node in nodes:
            asyncio.run(read_staggered(node.tcp_url))
    assert {writer.is_closing() for writer in writers} == {True}


def test_cache_ignores_stale_data_after_redis_restarts_from_snapshot(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(redis.url, poll=NEVER)
    put(storage, "old")
    assert (cached.runtime_config.value("a"), cached.runtime_config.all()) == ("old", {"a": "old"})
    redis.save()
    put(storage, "new")
    redis.kill()
    redis.start()
    assert (cached.runtime_config.value("a"), cached.runtime_config.all()) == ("new", {"a": "new"})


def test_cache_ignores_corrupt_redis_entries(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(redis.url, poll=NEVER)
    put(storage, "right")
    assert cached.runtime_config.value("a") == "right"
    with redis.client as client:
        [name] = client.keys()
        positions = (client.get(name)[:20], b"0" * 20, b"9" * 20)
        rows = (b"", b"x", b"[[1]]", b"[[]]", b"[{}]", b"\xff\xfe", b"\x80\x04N.")
        for garbage in (b"", b"x", b"0" * 19, *map(b"".join, itertools.product(positions, rows))):
            client.set(name, garbage)
            assert cached.runtime_config.value("a") == "right", garbage
        client.delete(name)
        client.lpush(name, "x")
        assert cached.runtime_config.value("a") == "right", "a list"
    put(storage, "later")
    assert cached.runtime_config.value("a") == "later"


def test_join_key_hash_is_never_stored_in_redis(storage: MeshStorage, redis: RedisServer) -> None:
    with storage.begin() as uow:
        mesh = uow.meshes.add(Mesh(name="m"))
        uow.meshes.set_join_key(mesh.id, "secret")
    cached = storage.cached(redis.url)
    assert cached.meshes.get(mesh.id).name == cached.meshes.get_by_name("m").name == "m"
    with redis.client as client:
        entries = [client.get(name) for name in client.scan_iter()]
    assert len(entries) == 2
    assert not any(b"scrypt" in entry for entry in entries)


def test_large_values_are_not_cached(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(redis.url)
    with storage.begin() as uow:
        uow.state.put("large", bytes(2**20))
        uow.state.put("small", bytes(2**16))
        uow.runtime_config.put("large", "\u20ac" * 2**19)
    for _ in range(2):
        assert cached.runtime_config.value("large") == "\u20ac" * 2**19
        assert cached.state.get("large").value == bytes(2**20)
        assert cached.state.get("small").value == bytes(2**16)
    with redis.client as client:
        assert client.dbsize() == 1


def test_very_large_json_number_is_not_cached(storage: MeshStorage, redis: RedisServer, raw: Raw) -> None:
    cached = storage.cached(redis.url)
    raw.execute("INSERT INTO mesh_runtime_config (key, value) VALUES ('a', ('1' || repeat('0', 5000))::jsonb)")
    for _ in range(2):
        assert cached.runtime_config.value("a") == 10**5000
    with redis.client as client:
        assert client.dbsize() == 0


def test_redis_entry_ttl_is_capped_by_max_age_and_row_expiry(storage: MeshStorage, redis: RedisServer) -> None:
    cached = storage.cached(redis.url, max_age=200)
    put(storage, 1)
    put(storage, 2, "b", ttl=timedelta(seconds=50))
    assert (cached.runtime_config.value("a"), cached.runtime_config.value("b")) == (1, 2)
    with redis.client as client:
        left = {name.endswith(b'"b"]'): client.pttl(name) for name in client.scan_iter()}
    assert 0 < left[True] <= 50_000 < left[False] <= 200_000


@pytest.fixture
def relay(mesh_storage_url: str, tmp_path: Path) -> Iterator[Relay]:
    with relayed(mesh_storage_url, tmp_path) as made:
        yield made


@pytest.fixture
def storage_by_relay(open_storage: Open, relay: Relay) -> Iterator[MeshStorage]:
    with open_storage(relay.url) as opened:
        put(opened, 1)
        yield opened


@pytest.mark.heavy
def test_cache_serves_reads_for_max_age_during_database_outage(
    storage_by_relay: MeshStorage,
    relay: Relay,
    raw: Raw,
    redis: RedisServer,
    caplog: pytest.LogCaptureFixture,
) -> None:
    max_age = 4.0
    cached = storage_by_relay.cached(redis.url, max_age=max_age, poll=POLL)
    assert cached.runtime_config.value("a") == 1
    relay.stop()
    cut = time.monotonic()
    raw.execute("UPDATE mesh_runtime_config SET value = '2'")
    served = 0
    with pytest.raises(UnavailableError):
        while True:
            begun = time.monotonic()
            assert cached.runtime_config.value("a") == 1
            assert begun < cut + max_age
            served += 1
    assert served > 20
    assert len(warnings(caplog)) == 1


@pytest.mark.heavy
def test_frozen_database_only_briefly_delays_cached_reads(
    storage_by_relay: MeshStorage, relay: Relay, redis: RedisServer
) -> None:
    cached = storage_by_relay.cached(redis.url, max_age=30, poll=POLL)
    assert cached.runtime_config.value("a") == 1
    relay.cut()
    end = time.monotonic() + 4
    reads = 0
    while time.monotonic() < end:
        assert cached.runtime_config.value("a") == 1
        reads += 1
    assert reads > 20
    relay.mend()
    put(storage_by_relay, 2)
    assert cached.runtime_config.value("a") == 2


def test_cache_does_not_serve_stale_value_after_own_commit_during_outage(
    storage_by_relay: MeshStorage, relay: Relay, redis: RedisServer
) -> None:
    cached = storage_by_relay.cached(redis.url, poll=NEVER)
    assert cached.runtime_config.value("a") == 1
    put(storage_by_relay, 2)
    relay.stop()
    with pytest.raises(UnavailableError):
        cached.runtime_config.value("a")


def test_storing_messages_does_not_invalidate_cache(
    storage_by_relay: MeshStorage, relay: Relay, redis: RedisServer
) -> None:
    cached = storage_by_relay.cached(redis.url, poll=NEVER)
    assert cached.runtime_config.value("a") == 1
    with storage_by_relay.begin() as uow:
        first, *others = (Message(id=f"msg-{n}", from_node="a", to_node="b", content=b"") for n in range(3))
        uow.messages.store(first)
        assert uow.messages.store_many(others) == 2
    relay.stop()
    assert cached.runtime_config.value("a") == 1


def test_background_poll_logs_database_error_and_cache_recovers(storage, redis_url, raw, caplog):
    cached = storage.cached(redis_url, poll=POLL)
    check_all_is_well(storage, cached)
    caplog.clear()
    raw.execute("ALTER TABLE mesh_state RENAME TO hidden")
    try:
        assert eventually(lambda: warnings(caplog))
    finally:
        raw.execute("ALTER TABLE hidden RENAME TO mesh_state")
    check_all_is_well(storage, cached, 4)
