"""Tests that any client can resume from a change cursor, unless later changes have been lost."""

from collections.abc import Callable
from typing import Any

import pytest

from mesh_storage import CompactedError, InvalidInputError, MeshStorage
from tests.support import both_apis
from tests.support.both_apis import Open
from tests.support.helpers import POLL, Raw, cursor, keys, put, since
from tests.support.processes import changes_are_over, eventually

# Shared fixtures
storage = both_apis.storage


def test_watch_resumes_from_cursor_created_by_another_storage_instance(
    storage: MeshStorage, open_storage: Open, mesh_storage_url: str
) -> None:
    watch = storage.watch("state", poll=POLL)
    batch = next(watch)
    for n in range(3):
        put(storage, f"{n}")
        with open_storage(mesh_storage_url) as other:
            assert keys(next(other.watch("state", after=batch.cursor, poll=POLL))) == [("state", f"{n}")]
        batch = next(watch)
        assert keys(batch) == [("state", f"{n}")]


def compact(raw: Raw) -> None:
    assert eventually(lambda: changes_are_over(raw))
    with raw.transaction():
        row = raw.execute("SELECT max(xid) + 1 FROM mesh_changes").fetchone()
        raw.execute("DELETE FROM mesh_changes")
        raw.execute("UPDATE mesh_changes_epoch SET compacted = %s", row)


LOST = {
    "truncated": "TRUNCATE mesh_runtime_config",
    "restored": "UPDATE mesh_changes_epoch SET epoch = gen_random_uuid()",
}


@pytest.mark.one_server
@pytest.mark.parametrize("how", ["compacted", *LOST])
def test_cursor_raises_compacted_error_when_later_changes_are_lost(storage: MeshStorage, raw: Raw, how: str) -> None:
    watch = storage.watch("state", poll=POLL)
    start = next(watch).cursor
    put(storage, "a")
    if how == "compacted":
        compact(raw)
    else:
        raw.execute(LOST[how].encode())
    calls: list[Callable[[], object]] = [
        lambda: since(storage, start),
        lambda: next(storage.watch("state", after=start, poll=POLL)),
        lambda: next(watch),
    ]
    for call in calls:
        with pytest.raises(CompactedError) as error:
            call()
        assert not error.value.retryable
    fresh = since(storage, None)
    assert keys(fresh) == [("state", "a")]
    put(storage, "b")
    assert keys(since(storage, fresh.cursor)) == [("state", "b")]


def test_recent_cursor_stays_valid_after_change_log_compaction(storage: MeshStorage, raw: Raw) -> None:
    put(storage, "a")
    assert eventually(lambda: changes_are_over(raw))
    start = cursor(storage)
    compact(raw)
    put(storage, "b")
    assert keys(since(storage, start)) == [("state", "b")]


def test_cursor_from_other_timeline_epoch_or_future_is_rejected(storage: MeshStorage) -> None:
    epoch, timeline, snapshot = cursor(storage).split(".")
    other = f"{int(timeline, 16) + 1:08X}"
    for foreign in (
        f"{epoch}.{other}.{snapshot}",  # This cursor has a different timeline, like a cursor from a failed primary.
        f"{epoch}.{timeline}.{2**40 + 9}:{2**40 + 9}:",  # This cursor has a snapshot from the future.
        f"{'0' * 8}-0000-0000-0000-{'0' * 12}.{timeline}.{snapshot}",
    ):
        with pytest.raises(CompactedError):
            since(storage, foreign)


MALFORMED = [
    "",
    "x",
    7,
    b"0",
    "{}.3:9",
    "{}.3:9:\n",
    "{}.03:9:",
    "{}.\u0663:9:",
    "{}.0:5:",
    "{}.5:3:",
    "{}.3:5:5",
    "{}.3:5:2",
    "{}.3:9:5,4",
    "{}.3:9:4,4",
    "{}.4294967296:4294967297:",
    "{}.3:9223372036854775808:",
]


def test_malformed_cursor_raises_invalid_input_error_naming_argument(storage: MeshStorage) -> None:
    history = cursor(storage).rpartition(".")[0]
    for each in MALFORMED:
        malformed: Any = each.format(history) if isinstance(each, str) else each
        with pytest.raises(InvalidInputError) as error:
            since(storage, malformed)
        assert error.value.field == "cursor", malformed
        with pytest.raises(InvalidInputError) as error:
            storage.watch("state", after=malformed)
        assert error.value.field == "after", malformed
