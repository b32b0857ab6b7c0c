"""Tests that storing a message is idempotent and that messages are listed in timestamp order."""

import itertools
from typing import Any

import pytest

from mesh_storage import AlreadyExistsError, MeshStorage, Message, UnitOfWork
from tests.support import sync_api
from tests.support.helpers import ids, listed

# Shared fixtures
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow

OTHER = {"from_node": "node-x", "to_node": "node-y", "content": b"other", "timestamp": 7}


def message(**given: Any) -> Message:
    return Message(
        **({"id": "m", "from_node": "node-a", "to_node": "node-b", "content": b"hello", "timestamp": 5} | given)
    )


def test_storing_identical_message_again_changes_nothing(storage: MeshStorage) -> None:
    first = storage.run(lambda uow: uow.messages.store(message()))
    with storage.begin() as uow:
        again, without_time = message(), message(timestamp=None)
        assert uow.messages.store(again) is again
        uow.messages.store(without_time)
        assert uow.messages.store_many([message(), message()]) == 0
        assert vars(again) == vars(without_time) == vars(first)
        assert uow.messages.count() == 1


@pytest.mark.parametrize(
    "field", [pytest.param(name, marks=[pytest.mark.one_server] if name == "to_node" else []) for name in OTHER]
)
def test_store_rejects_different_message_with_existing_id(uow: UnitOfWork, field: str) -> None:
    uow.messages.store(message())
    different = message(**{field: OTHER[field]})
    with pytest.raises(AlreadyExistsError) as error:
        uow.messages.store(different)
    assert not error.value.retryable
    assert "hello" not in str(error.value)
    with pytest.raises(AlreadyExistsError), uow.savepoint():
        uow.messages.store_many([message(id="new"), different])
    assert different.created_at is None
    assert [getattr(found, field) for found in uow.messages.stream()] == [getattr(message(), field)]


def test_store_many_returns_number_of_new_messages(uow: UnitOfWork) -> None:
    uow.messages.store(message(id="b"))
    assert uow.messages.store_many(message(id=id_) for id_ in "cabc") == 2
    assert uow.messages.store_many([]) == 0
    assert ids(uow.messages.stream()) == ["a", "b", "c"]


def test_store_many_rejects_two_different_messages_with_same_id(uow: UnitOfWork) -> None:
    with pytest.raises(AlreadyExistsError), uow.savepoint():
        uow.messages.store_many([message(id="a"), message(), message(content=b"other")])
    assert uow.messages.count() == 0


@pytest.mark.parametrize("timestamp", [-(2**63), -1, 0, 2**63 - 1])
def test_message_timestamp_supports_full_64_bit_range(uow: UnitOfWork, timestamp: int) -> None:
    uow.messages.store(message(timestamp=timestamp))
    assert uow.messages.get("m").timestamp == timestamp
    assert ids(uow.messages.page().items) == ids(uow.messages.page(since=timestamp).items) == ["m"]
    assert uow.messages.count(until=timestamp) == 0


def test_message_listings_filter_by_sender_recipient_and_time_range(uow: UnitOfWork) -> None:
    stored = [
        message(id=f"{time}-{source}-{target}-{number}", from_node=source, to_node=target, timestamp=time)
        for time, source, target, number in itertools.product((1, 2, 3), "ab", "ab", (1, 2))
    ]
    uow.messages.store_many(stored)
    for to_node, from_node, since, until in itertools.product(
        (None, "a", "z"), (None, "b"), (None, 0, 2, 4), (None, 3, 2, 0)
    ):
        expected = sorted(
            found.id
            for found in stored
            if to_node in (None, found.to_node)
            and from_node in (None, found.from_node)
            and (since is None or since <= found.timestamp)
            and (until is None or found.timestamp < until)
        )
        matches = {"to_node": to_node, "from_node": from_node, "since": since, "until": until}
        assert uow.messages.count(**matches) == len(expected)
        assert ids(uow.messages.stream(**matches, batch_size=2)) == expected
        assert ids(listed(uow.messages.page, **matches, limit=2)) == expected


def test_message_page_applies_since_and_until_together_with_cursor(uow: UnitOfWork) -> None:
    uow.messages.store_many(message(id=f"m{time}", timestamp=time) for time in range(6))
    early, late = uow.messages.page(limit=1).next, uow.messages.page(limit=5).next
    assert ids(uow.messages.page(since=3, after=early).items) == ["m3", "m4", "m5"]
    assert ids(uow.messages.page(until=3, after=early).items) == ["m1", "m2"]
    assert ids(uow.messages.page(until=3, after=late).items) == []
    assert ids(uow.messages.page(since=2, after=late).items) == ["m5"]


@pytest.mark.parametrize("queued", [[], ["1", "2"]])
def test_delete_by_criteria_continues_after_full_pages(storage, monkeypatch, queued):
    storage.messages.send_many(message(id=name) for name in queued)
    storage.messages.store_many([*(message(id=name) for name in "3456"), message(id="newer", timestamp=6)])
    monkeypatch.setattr("mesh_storage.sync.repositories.messages.MAX_ROWS", 2)
    assert storage.messages.delete_many(Message.timestamp == 5) == 4
    assert [name for name in [*"123456", "newer"] if storage.messages.find(name)] == [*queued, "newer"]
