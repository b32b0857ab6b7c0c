"""Edge cases of deliveries: rejected input, the rows that a claim scans, and externally deleted messages."""

import itertools
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import AlreadyExistsError, ConflictError, MeshStorage, UnitOfWork
from mesh_storage._features.queue import scan_hints
from mesh_storage._features.queue.scan_hints import BEGINNING, DuePosition, LowWaterMarks
from tests.support import sync_api
from tests.support.helpers import Raw, claim, message, send, take
from tests.support.keyed_repositories import entries_read
from tests.support.processes import eventually

# Shared fixtures
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow

DELETE = "DELETE FROM mesh_messages WHERE id = 'm-1'"
"""Deletes a message but not its deliveries, as another service would."""


def test_bulk_message_calls_accept_empty_lists(uow: UnitOfWork) -> None:
    uow.messages.ack([])
    uow.messages.nack([])
    uow.messages.bury([], "reason")
    assert uow.messages.extend([], timedelta(seconds=1)) == []
    assert uow.messages.send_many([]) == 0
    assert uow.messages.delete_many([]) == 0
    assert uow.messages.redrive("b", []) == 0


def test_send_many_rejects_different_message_with_existing_id(storage: MeshStorage) -> None:
    send(storage, 1)
    with pytest.raises(AlreadyExistsError), storage.begin() as uow:
        uow.messages.send_many([message(2), message(1, content=b"other")])
    assert take(storage, 10) == ["m-1"]


@pytest.mark.one_server
def test_keyed_send_avoids_full_scan_when_table_statistics_are_stale(storage: MeshStorage, raw: Raw) -> None:
    raw.execute("VACUUM ANALYZE mesh_deliveries")
    query = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'mesh_deliveries'"
    with storage.unit_of_work() as uow:
        for number in range(10):
            uow.messages.send(message(number), key="hot")
        uow.messages.send_many(map(message, range(10, 2000)))
        before = uow.session.execute(text(query)).scalar_one()
        uow.messages.send(message(2000), key="hot")
        assert uow.session.execute(text(query)).scalar_one() - before < 10


@pytest.mark.heavy
@pytest.mark.one_server
def test_claim_does_not_scan_deliveries_blocked_by_their_key(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 0, key="hot")
    fill = """
        WITH stored AS (
            INSERT INTO mesh_messages (id, from_node, to_node, content, queued)
            SELECT 'm-' || n, 'a', 'b', '', true FROM generate_series(1, 20000) AS n RETURNING id
        )
        INSERT INTO mesh_deliveries (message_id, receiver, key, state, available_at)
        SELECT id, 'b', 'hot', 'waiting', now() FROM stored
    """
    with storage.begin() as uow:
        uow.session.execute(text(fill))
    raw.execute("ANALYZE mesh_messages, mesh_deliveries, mesh_delivery_lanes")
    query = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'mesh_deliveries'"
    with storage.unit_of_work() as uow:
        # The counter includes earlier reads that the session has not reported yet.
        before = uow.session.execute(text(query)).scalar_one()
        for number in range(3):
            (delivery,) = uow.messages.claim("b", limit=100)
            assert (delivery.message.id, delivery.attempts) == (f"m-{number}", 1)
            uow.messages.ack([delivery])
        assert uow.session.execute(text(query)).scalar_one() - before < 50


def test_claim_resumes_from_last_position_while_old_snapshot_is_open(
    storage: MeshStorage, mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_hints, "_FROM_THE_BEGINNING_S", 60.0)
    with storage.begin() as uow:
        uow.messages.send_many(map(message, range(600)))
        uow.messages.send_many(message(number) for number in range(600, 1200))
    with psycopg.connect(mesh_storage_url) as holder:
        holder.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        holder.execute("SELECT FROM mesh_deliveries")
        while len(take(storage, 100)) and take(storage, 100)[-1] != "m-799":
            pass
        with storage.unit_of_work() as uow:
            before = entries_read(uow, "mesh_deliveries")
            assert [each.message.id for each in uow.messages.claim("b", limit=2)] == ["m-800", "m-801"]
            # The claim reads index entries of the second `send_many` call, but not of the first.
            assert entries_read(uow, "mesh_deliveries") - before < 250


def test_claim_returns_late_committed_message_first_when_it_rescans(
    storage: MeshStorage, mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_hints, "_FROM_THE_BEGINNING_S", 60.0)
    monkeypatch.setattr(scan_hints, "LONG_S", 60.0)
    with MeshStorage.open(mesh_storage_url) as other, other.begin() as slow:
        slow.messages.send(message(0))
        storage.run(lambda uow: uow.messages.send_many([message(1), message(2)]))
        assert take(storage, 1) == ["m-1"]
    assert take(storage, 10) == ["m-0", "m-2"]


def test_claim_does_not_rescan_empty_queue_while_old_snapshot_is_open(
    storage: MeshStorage, mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_hints, "_FROM_THE_BEGINNING_S", 60.0)
    monkeypatch.setattr(scan_hints, "LONG_S", 0.0)  # Every full scan now counts as slow.
    monkeypatch.setattr(scan_hints, "_PAUSE", 100_000)
    with storage.begin() as uow:
        uow.messages.send_many(map(message, range(1000)))
    with psycopg.connect(mesh_storage_url) as holder:
        holder.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        holder.execute("SELECT FROM mesh_deliveries")
        assert len(take(storage, 1000)) == 1000
        assert take(storage) == []
        with storage.unit_of_work() as uow:
            before = entries_read(uow, "mesh_deliveries")
            assert uow.messages.claim("b") == []
            assert entries_read(uow, "mesh_deliveries") - before < 50
        send(storage, 1000)
        assert take(storage) == ["m-1000"]


def test_claim_finds_message_sent_early_but_committed_late(storage: MeshStorage) -> None:
    with storage.unit_of_work() as late:
        late.messages.send(message("late"))
        send(storage, 1, 2)
        assert take(storage) == ["m-1"]
        late.commit()
    assert take(storage, 10) == ["m-late", "m-2"]


def test_claim_finds_late_commit_soon_after_one_slow_scan(
    storage: MeshStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_hints, "LONG_S", 0.0)  # Simulate a stalled server.
    monkeypatch.setattr(scan_hints, "_PAUSE", 100_000)
    with storage.unit_of_work() as uow, storage.unit_of_work() as late:
        late.messages.send(message("late"))
        assert uow.messages.claim("b") == []
        late.commit()
        assert eventually(lambda: uow.messages.claim("b") != [], 10)


def test_scan_position_cache_holds_at_most_1000_receivers() -> None:
    made = LowWaterMarks()
    for number in range(5000):
        made.record_scan(str(number), DuePosition(datetime(2026, 1, 1, 12, tzinfo=UTC)), BEGINNING, 1, 0.001)
    assert len(made._known) <= 1000


@pytest.mark.parametrize("how", ["send", "send_many", "enqueue"])
@pytest.mark.parametrize(
    ("state", "key"), [*itertools.product(("queued", "leased", "dead"), (None, "k")), ("waiting", "k")]
)
def test_resending_externally_deleted_message_reuses_its_orphaned_delivery(
    storage: MeshStorage, raw: Raw, key: str | None, state: str, how: str
) -> None:
    send(storage, *([0] if state == "waiting" else []), 1, key=key)
    with storage.begin() as uow:
        if state in ("leased", "dead"):
            claimed = uow.messages.claim("b")
        if state == "dead":
            uow.messages.bury(claimed, "reason")
    raw.execute(DELETE)
    new = message(1, content=b"new")
    with storage.begin() as uow:
        if how == "send":
            uow.messages.send(new, key=key)
        elif how == "send_many":
            assert uow.messages.send_many([new]) == 1
        else:
            uow.messages.store(new)
            assert uow.messages.enqueue(since=0) == 1
    if state == "leased":
        with pytest.raises(ConflictError), storage.begin() as uow:
            uow.messages.ack(claimed)
    if state == "waiting":
        assert take(storage, 10) == ["m-0"]
    (delivery,) = claim(storage, limit=10)
    storage.run(lambda uow: uow.messages.ack(delivery))
    assert (delivery.message.content, delivery.attempts, delivery.key) == (b"new", 1, key)
    send(storage, 2, key="k")  # The key "k" still accepts and delivers messages.
    assert take(storage, 10) == ["m-2"]


@pytest.mark.parametrize("former", [None, "another"])
def test_resending_deleted_message_with_different_key_conflicts_with_orphaned_delivery(
    storage: MeshStorage, raw: Raw, former: str | None
) -> None:
    send(storage, 1, key=former)
    raw.execute(DELETE)
    with pytest.raises(ConflictError, match="m-1"):
        send(storage, 1, key="k")
    assert take(storage) == []  # This claim removes the orphaned delivery.
    send(storage, 1, key="k")
    send(storage, 2, key="k")
    assert (take(storage), take(storage)) == (["m-1"], ["m-2"])


def test_redriving_orphaned_dead_letter_unblocks_its_key(storage: MeshStorage, raw: Raw) -> None:
    send(storage, 1, 2, key="k")
    storage.run(lambda uow: uow.messages.bury(uow.messages.claim("b"), "reason"))
    raw.execute(DELETE)
    assert storage.run(lambda uow: uow.messages.redrive("b")) == 1
    assert take(storage) == ["m-2"]


NUMBER = 2_000
BY_ID: dict[str, Callable[[Any], object]] = {
    "claim": lambda messages: messages.claim("b", limit=NUMBER // 2),
    "store again": lambda messages: [messages.store(message(number)) for number in range(50)],
    "send of what was stored": lambda messages: [messages.send(message(5000 + number)) for number in range(50)],
    "send_many of what was stored": lambda messages: messages.send_many(message(5000 + n) for n in range(NUMBER)),
    "delete_many": lambda messages: messages.delete_many([f"m-{5000 + number}" for number in range(NUMBER)]),
    "delete_many of queued ones": lambda messages: messages.delete_many([f"m-{n}" for n in range(NUMBER)]) == 0,
    "enqueue": lambda messages: messages.enqueue(since=0) == NUMBER,
    "dead": lambda messages: messages.dead("c").items,
}


@pytest.mark.one_server
@pytest.mark.parametrize("name", BY_ID)
@pytest.mark.parametrize("collation", ["default", "C"])
def test_message_lookups_by_id_stay_cheap_with_stale_receiver_statistics(
    storage: MeshStorage, mesh_storage_url: str, name: str, collation: str
) -> None:
    with psycopg.connect(mesh_storage_url, autocommit=True) as owner:
        owner.execute(f'ALTER TABLE mesh_messages ALTER to_node TYPE varchar COLLATE "{collation}"'.encode())
        storage.run(lambda uow: uow.messages.send_many(message(number, "a") for number in range(20_000, 21_000)))
        owner.execute("ANALYZE mesh_messages, mesh_deliveries")
    with storage.begin() as uow:
        uow.messages.send_many(map(message, range(NUMBER)))
        uow.messages.store_many(message(5000 + number) for number in range(NUMBER))
        uow.messages.send_many(message(10_000 + number, "c") for number in range(NUMBER))
    storage.run(lambda uow: uow.messages.bury(uow.messages.claim("c", limit=NUMBER), "reason"))
    with storage.begin() as uow:
        before = entries_read(uow, "mesh_messages", "mesh_deliveries")
        assert BY_ID[name](uow.messages)
        assert entries_read(uow, "mesh_messages", "mesh_deliveries") - before < 20 * NUMBER
