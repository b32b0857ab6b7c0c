"""`wait_for_results` returns when the last delivery of a message has ended."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from sqlalchemy import make_url

from mesh_storage import ClosedError, ConflictError, InvalidInputError, MeshStorage, Message
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.aio._features.queue import result_poller as aio_poller
from mesh_storage.sync._features.queue import result_poller as sync_poller
from tests.support import both_apis, notifications
from tests.support.both_apis import unwrapped
from tests.support.notifications import wait_until_asleep
from tests.support.processes import eventually

open_storage = both_apis.open_storage
storage = both_apis.storage
url = notifications.url

ENDINGS = {
    "ack": (lambda messages, delivery: messages.ack(delivery), {}),
    "ack with a result": (lambda messages, delivery: messages.ack(delivery, json=1), {"done": 1}),
    "fail": (lambda messages, delivery: messages.fail(delivery), {"failed": 1}),
    "bury": (lambda messages, delivery: messages.bury(delivery, "broken"), {"dead": 1}),
    "cancel": (lambda messages, _: messages.cancel("gw", held=True), {"cancelled": 1}),
}


def send(storage, **options):
    return storage.messages.send(Message(from_node="api", to_node="gw", json={}), **options).id


def count_waiters(storage):
    return len(unwrapped(storage)._executor.shared.result_poller._waiters)


@contextmanager
def waiting(storage, *message_ids):
    with ThreadPoolExecutor(len(message_ids)) as threads:
        calls = [threads.submit(storage.messages.wait_for_results, key, timeout=20) for key in message_ids]
        assert eventually(lambda: count_waiters(storage) == len(calls))
        yield calls


@pytest.mark.parametrize("api", ["sync", "asyncio"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_notification_wakes_the_call(url, raw, monkeypatch, api, ending):
    for poller in (aio_poller, sync_poller):
        monkeypatch.setattr(poller, "INTERVAL_S", 60)
        monkeypatch.setattr(poller, "_AFTER_NOTIFICATION_S", 60)
    end, expected = ENDINGS[ending]
    with (
        both_apis.opener(api) as opens,
        opens(url) as storage,
        MeshStorage.open(url) as other,
    ):
        message_id = send(other)
        (delivery,) = other.messages.claim("gw")
        with waiting(storage, message_id) as (call,):
            wait_until_asleep(raw)
            end(storage.messages if ending == "ack" else other.messages, delivery)
            assert call.result(10) == expected


def test_calls_poll_without_notifications_and_hold_no_connection(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url, notify=False, pool_size=1) as storage:
        first, second = send(storage), send(storage)
        with waiting(storage, first, second) as calls:
            storage.messages.ack(storage.messages.claim("gw"), result=b"")
            assert calls[0].result(10) == {"done": 1}
            assert not calls[1].done()
            storage.messages.withdraw(second)
            assert calls[1].result(10) == {"cancelled": 1}


def test_expiry_ends_the_wait(storage):
    assert storage.messages.wait_for_results(send(storage, expires=0.05), timeout=20) == {"expired": 1}


@contextmanager
def settling_past_the_expiry(storage, raw, end):
    """Yield a message's id and a unit of work that has settled its delivery, which looks expired to other sessions."""
    message_id = send(storage)
    (delivery,) = storage.messages.claim("gw")
    while True:
        raw.execute("UPDATE mesh_deliveries SET expires_at = now(), available_at = now() + interval '0.3 s'")
        with storage.unit_of_work() as uow:
            try:
                end(uow.messages, delivery)
            except ConflictError:  # The machine is slow, and the lease has ended already.
                continue
            assert eventually(lambda: storage.messages.count_results(message_id) == {"expired": 1})
            yield message_id, uow
            return


@pytest.mark.parametrize("ending", ["ack with a result", "bury", "extend", "rollback"])
def test_call_waits_for_a_transaction_that_holds_an_expired_delivery(storage, raw, ending):
    endings = ENDINGS | {
        "extend": (lambda messages, delivery: messages.extend(delivery, 3600), {"leased": 1}),
        "rollback": (ENDINGS["fail"][0], {"expired": 1}),
    }
    end, expected = endings[ending]
    with settling_past_the_expiry(storage, raw, end) as (message_id, uow):
        assert storage.messages.wait_for_results(message_id, timeout=0) == {"leased": 1}
        if ending == "extend":
            uow.commit()
            assert storage.messages.wait_for_results(message_id, timeout=0) == expected
            return
        with waiting(storage, message_id) as (call,):
            if ending == "rollback":
                uow.rollback()
            else:
                uow.commit()
            assert call.result(10) == expected


def test_expired_delivery_is_pending_while_its_ordering_key_is_locked(storage, raw):
    message_id = send(storage, key="k")
    raw.execute("UPDATE mesh_deliveries SET expires_at = now()")
    with storage.begin() as uow:
        send(uow, key="k")
        assert storage.messages.wait_for_results(message_id, timeout=0) == {"due": 1}
    assert storage.messages.wait_for_results(message_id, timeout=0) == {"expired": 1}


def test_reported_expiry_is_stored(storage, raw):
    message_id = send(storage, key="k")
    raw.execute("UPDATE mesh_deliveries SET expires_at = now()")
    following = send(storage, key="k")
    assert storage.messages.wait_for_results(message_id, timeout=20) == {"expired": 1}
    assert raw.execute("SELECT message_id, state FROM mesh_deliveries").fetchall() == [(following, "queued")]


def test_call_waits_for_a_dead_letter_that_is_being_cancelled(storage):
    message_id = send(storage)
    storage.messages.bury(storage.messages.claim("gw"), "broken")
    with storage.unit_of_work() as uow:
        uow.messages.cancel("gw")
        assert storage.messages.wait_for_results(message_id, timeout=0) == {"dead": 1}
        with waiting(storage, message_id) as (call,):
            uow.commit()
            assert call.result(10) == {"cancelled": 1}


@pytest.mark.one_server
@both_apis.without_pooler
@pytest.mark.parametrize("option", ["role=pg_read_all_data", "default_transaction_read_only=on"])
def test_session_that_cannot_write_reports_an_expiry_unless_the_row_is_locked(
    mesh_storage, open_storage, mesh_storage_url, raw, option
):
    url = make_url(mesh_storage_url).update_query_dict({"options": f"-c{option}"})
    with open_storage(url.render_as_string(hide_password=False)) as reader:
        with settling_past_the_expiry(mesh_storage, raw, ENDINGS["fail"][0]) as (message_id, _):
            assert reader.messages.wait_for_results(message_id, timeout=0) == {"leased": 1}
        assert reader.messages.wait_for_results(message_id, timeout=20) == {"expired": 1}


def test_timeout_returns_the_pending_counts(storage):
    message_id = send(storage)
    assert storage.messages.wait_for_results(message_id, timeout=0) == {"due": 1}
    assert storage.with_options(replica=True).messages.wait_for_results(message_id, timeout=0.05) == {"due": 1}
    assert storage.messages.wait_for_results("unknown", timeout=3600) == {}


def test_invalid_calls_are_rejected(storage):
    with pytest.raises(InvalidInputError, match="timeout"):
        storage.messages.wait_for_results("m", timeout=-1)
    with storage.begin() as uow, pytest.raises(InvalidInputError, match="would hold its connection"):
        uow.messages.wait_for_results("m", timeout=1)


def test_end_long_polls_does_not_end_the_wait(storage):
    message_id = send(storage)
    storage.end_long_polls()
    with waiting(storage, message_id) as (call,):
        storage.messages.ack(storage.messages.claim("gw"), json=None)
        assert call.result(10) == {"done": 1}


def test_close_ends_the_wait(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url) as storage, waiting(storage, send(storage)) as (call,):
        storage.close()
        assert isinstance(call.exception(10), ClosedError)


def test_cancelled_call_is_forgotten(mesh_storage, mesh_storage_url):
    async def cancel_and_wait_again(message_id):
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            call = asyncio.create_task(storage.messages.wait_for_results(message_id, timeout=20))
            assert await asyncio.to_thread(eventually, lambda: count_waiters(storage))
            call.cancel()
            await asyncio.wait([call])
            assert not count_waiters(storage)
            wait = storage.messages.wait_for_results(message_id, timeout=20)
            return await asyncio.gather(wait, storage.messages.withdraw(message_id))

    assert asyncio.run(cancel_and_wait_again(send(mesh_storage))) == [{"cancelled": 1}, 1]
