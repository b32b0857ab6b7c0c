"""`since`, `until` and `before` accept aware datetimes."""

from datetime import UTC, datetime, timedelta, timezone

import pytest

from mesh_storage import MeshStorage, Message
from tests.support import kept_storage
from tests.support.helpers import message, refused

# Shared fixtures
kept = kept_storage.kept
mesh_storage_url = kept_storage.mesh_storage_url
storage = kept_storage.storage


@pytest.mark.parametrize(("second", "microsecond"), [(1_800_000_000, 0), (-5, 1), (200_000_000_000, 999_999)])
def test_datetime_bound_is_rounded_down_like_a_timestamp(storage: MeshStorage, second: int, microsecond: int) -> None:
    moment = datetime.fromtimestamp(second, timezone(timedelta(hours=5.5))).replace(microsecond=microsecond)
    messages = storage.messages
    messages.store_many(message(number, timestamp=second - 1 + number) for number in range(3))
    for criteria in ([], [Message.to_node == "b"]):
        assert [found.id for found in messages.page(*criteria, since=moment)] == ["m-1", "m-2"]
        assert [found.id for found in messages.stream(*criteria, until=moment)] == ["m-0"]
        assert messages.count(*criteria, since=moment, until=datetime.max.replace(tzinfo=UTC)) == 2
    assert messages.purge(moment) == 1
    assert messages.enqueue(since=moment) == 2


def test_naive_datetime_bound_is_rejected(storage: MeshStorage) -> None:
    for method, field in (("page", "since"), ("count", "until"), ("enqueue", "since"), ("purge", "before")):
        with refused(field, match="must have a time zone; pass an aware datetime"):
            getattr(storage.messages, method)(**{field: datetime.fromisoformat("2026-01-01")})
