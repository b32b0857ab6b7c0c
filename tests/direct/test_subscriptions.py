"""`messages.subscribe` claims one delivery at a time, until long polls end or the storage closes."""

import asyncio
from contextlib import closing, suppress
from functools import partial
from unittest.mock import AsyncMock

import pytest

from mesh_storage import ClosedError, InvalidInputError, MeshStorageError
from mesh_storage._util.backoff import Backoff
from mesh_storage.aio import AsyncMeshStorage
from tests.support import both_apis
from tests.support.batches import started
from tests.support.both_apis import without_pooler
from tests.support.helpers import executed, message, refused
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

storage = both_apis.storage


def test_subscription_claims_only_what_the_caller_asks_for(storage):
    storage.messages.send_many(map(message, range(3)))
    with closing(storage.messages.subscribe(iter("ab"))) as deliveries:
        assert storage.messages.backlog().leased == 0
        assert storage.messages.ack(next(deliveries))
    assert list(deliveries) == []
    assert [delivery.attempts for delivery in storage.messages.claim("b", limit=9)] == [1, 1]


@pytest.mark.timing
def test_subscriber_with_rare_deliveries_sends_no_empty_claim_and_misses_none(storage):
    deliveries = storage.messages.subscribe("b")
    storage.messages.send_many(map(message, range(2)), delay=2)
    storage.messages.ack([next(deliveries), next(deliveries)])
    storage.messages.send(message(2), delay=2)
    storage.messages.ack(next(deliveries))
    with executed() as statements, started(storage, [partial(list, deliveries)]):
        storage.end_long_polls()
    assert not any("UPDATE" in statement for statement in statements)


def test_unsettled_delivery_returns_until_it_is_dead_lettered(storage):
    storage.messages.send(message(1))
    with started(storage, [partial(list, storage.messages.subscribe("b", lease=0.05, max_attempts=2))]) as (future,):
        is_dead = eventually(lambda: storage.messages.backlog().dead)
        storage.end_long_polls()
    assert is_dead
    assert [delivery.attempts for delivery in future.result()] == [1, 2]


@pytest.mark.parametrize("method", ["end_long_polls", "close"])
def test_subscription_ends_at_shutdown(storage, method):
    with started(storage, [partial(list, storage.messages.subscribe("b"))]) as (future,):
        getattr(storage, method)()
    assert future.result() == list(storage.messages.subscribe("b")) == []


def test_subscribe_rejects_mistakes_before_the_iteration(storage):
    for name, value in {"receiver": 1, "lease": -1, "max_attempts": 0}.items():
        with refused(name):
            storage.messages.subscribe(**{"receiver": "b", name: value})
    with storage.begin() as uow, pytest.raises(InvalidInputError, match=r"storage\.messages\.subscribe"):
        uow.messages.subscribe("b")


@pytest.mark.one_server
def test_subscription_raises_a_permanent_error(storage, raw):
    with started(storage, [partial(next, storage.messages.subscribe("b"))]) as (future,):
        raw.execute("DROP TABLE mesh_deliveries CASCADE")
    assert isinstance(future.exception(), MeshStorageError)


@pytest.mark.timing
@without_pooler
@pytest.mark.one_server
def test_subscription_waits_through_an_outage_of_several_polls(open_storage, mesh_storage_url, tmp_path, monkeypatch):
    pauses = []

    class RecordingBackoff(Backoff):
        def next_pause(self):
            pauses.append(super().next_pause())
            return pauses[-1]

    for api in ("aio", "sync"):
        monkeypatch.setattr(f"mesh_storage.{api}._direct.proxy._WAIT_S", 0.2)
        monkeypatch.setattr(f"mesh_storage.{api}._direct.proxy.Backoff", RecordingBackoff)
    with relayed(mesh_storage_url, tmp_path) as relay, open_storage(relay.url) as storage:
        storage.messages.send(message(1))
        relay.stop()
        with started(storage, [partial(next, storage.messages.subscribe("b"))]) as (future,):
            eventually(lambda: len(pauses) >= 3)
            relay.start()
    assert future.result().attempts == 1
    assert pauses[0] < pauses[2]


def test_subscriptions_log_an_outage_once(open_storage, mesh_storage_url, tmp_path, caplog):
    def list_levels():
        return [record.levelname for record in caplog.records if getattr(record, "event", "") == "long_poll"]

    caplog.set_level("INFO", "mesh_storage")
    with relayed(mesh_storage_url, tmp_path) as relay, open_storage(relay.url) as storage:
        with started(storage, [partial(next, storage.messages.subscribe(name), None) for name in "abc"]):
            relay.stop()
            eventually(list_levels)  # A failed assertion here would leave the subscriptions waiting.
            relay.start()
            eventually(lambda: "INFO" in list_levels())
            storage.end_long_polls()
        assert list_levels() == ["WARNING", "INFO"]


def test_subscription_continues_after_a_wait_has_timed_out(mesh_storage_url):
    async def receive():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            deliveries = storage.messages.subscribe("b")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(deliveries), 0.05)
            await storage.messages.send(message(1))
            return await anext(deliveries)

    assert asyncio.run(receive()).attempts == 1


@pytest.mark.parametrize("is_closed", [False, True])
def test_waiting_calls_let_other_tasks_run_after_a_shutdown(mesh_storage_url, is_closed):
    async def poll():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            if is_closed:
                await storage.close()
            else:
                storage.end_long_polls()
            for call in (storage.messages.claim("b", wait=30), anext(storage.messages.subscribe("b"), None)):
                has_run = asyncio.Event()
                asyncio.get_running_loop().call_soon(has_run.set)
                with suppress(ClosedError):
                    await call
                assert has_run.is_set()

    asyncio.run(poll())


def test_subscription_claims_again_after_a_wait_ended_before_the_shared_query(mesh_storage_url, monkeypatch):
    monkeypatch.setattr("mesh_storage.aio._direct.proxy._IDLE_S", -1)
    monkeypatch.setattr("mesh_storage.aio._features.queue.delivery_poller.AsyncDeliveryPoller._wake", AsyncMock())

    async def receive():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            await storage.messages.send_many(map(message, range(2)))
            deliveries = storage.messages.subscribe("b")
            await anext(deliveries)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(deliveries), 0.01)
            return await asyncio.wait_for(anext(deliveries), 10)

    assert asyncio.run(receive()).attempts == 1
