"""Tests of truncated, edited and forged page cursors, change cursors and replica positions."""

import base64
import json
import tracemalloc
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from mesh_storage import ConflictError, InvalidInputError, MeshStorage, UnavailableError, UnitOfWork
from mesh_storage.testing import Databases, MessageFactory, NodeFactory
from tests.support.helpers import refused

quick = settings(
    derandomize=True, database=None, deadline=None, max_examples=60, suppress_health_check=list(HealthCheck)
)
PAGES: list[Callable[[UnitOfWork, str], object]] = [
    lambda uow, cursor: uow.messages.page(after=cursor),
    lambda uow, cursor: uow.messages.dead("b", after=cursor),
    lambda uow, cursor: uow.nodes.page(after=cursor),
    lambda uow, cursor: uow.state.page(after=cursor, prefix="k"),
]


@pytest.fixture(scope="module")
def shared(mesh_storage_databases: Databases) -> Iterator[MeshStorage]:
    """Yield a storage that contains a few nodes, messages and state entries."""
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        with storage.begin() as uow:
            uow.nodes.add_many(NodeFactory.build_batch(3))
            uow.messages.store_many(MessageFactory.build_batch(3))
            uow.state.put_many({"k\x1b": b"", "k'": b"", "kä": b""})
        yield storage


def encoded(value: object) -> str:
    return base64.urlsafe_b64encode(json.dumps(value).encode()).decode()


BAD: list[Any] = [
    *("", "!", "é", "\ud800", 5),
    base64.urlsafe_b64encode(b"\xff").decode(),
    base64.urlsafe_b64encode(b"[" * 100_000).decode(),
    *map(encoded, (5, None, "a", {"a": 1}, [], ["a", "a", "a"], [None], [""], ["\0"], ["\ud800"])),
]


@pytest.mark.parametrize("page", PAGES)
def test_page_rejects_malformed_cursor(shared: MeshStorage, page: Callable[[UnitOfWork, str], object]) -> None:
    with shared.begin(read_only=True) as uow:
        for cursor in BAD:
            with refused("after"):
                page(uow, cursor)


def edited(cursor: str) -> st.SearchStrategy[str]:
    """Return a strategy for strings that differ from `cursor` in a few characters."""

    def edit(place: int, cut: int, new: str) -> str:
        # The generated values must not depend on the cursor's length, which varies between runs.
        start = place % (len(cursor) + 1)
        return cursor[:start] + new + cursor[start + cut :]

    return st.builds(edit, st.integers(0, 500), st.integers(0, 9), st.text(max_size=3))


@quick
@given(data=st.data())
def test_tampered_page_cursor_is_accepted_or_raises_invalid_input(shared: MeshStorage, data: st.DataObject) -> None:
    with shared.begin(read_only=True) as uow:
        cursors = [uow.messages.page(limit=1).next, uow.nodes.page(limit=1).next, uow.state.page(limit=1).next]
    parts = st.integers() | st.text(max_size=3) | st.floats() | st.none() | st.booleans()
    made = st.lists(parts, max_size=3).map(encoded)
    cursor = data.draw(made | st.sampled_from(cursors).flatmap(lambda one: edited(str(one))))
    for page in PAGES:
        try:
            shared.run(lambda uow, page=page: page(uow, cursor))  # type: ignore[misc]
        except InvalidInputError as error:
            assert (error.field, error.sqlstate) == ("after", None)  # noqa: PT017 - the edit may be harmless


@quick
@given(data=st.data())
def test_tampered_replica_position_raises_only_expected_errors(shared: MeshStorage, data: st.DataObject) -> None:
    position = data.draw(edited(shared.position()))
    try:
        with shared.begin(read_only=True, replica=True, after=position) as uow:
            uow.state.find("k")
    except InvalidInputError as error:
        assert error.field == "after"  # noqa: PT017 - the edit may be harmless
    except ConflictError, UnavailableError:
        pass  # The edited position is in the future or on another timeline.


def test_oversized_cursor_is_rejected_without_parsing(shared: MeshStorage) -> None:
    with shared.begin(read_only=True) as uow:
        long = f"{uow.changes.cursor()}{','.join(map(str, range(10**6)))}"
        for read in (lambda: uow.changes.since(long, ["state"]), lambda: uow.nodes.page(after=long)):
            tracemalloc.start()
            try:
                with pytest.raises(InvalidInputError):
                    read()
                _, peak_bytes = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
            assert peak_bytes < len(long) / 2
