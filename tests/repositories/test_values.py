"""Keys, strings, timestamps and bytes round-trip unchanged, or are rejected with an error that names the field."""

import os
import re
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from mesh_storage import InvalidInputError, MeshStorage, Message, UnitOfWork
from mesh_storage.testing import MessageFactory, NodeFactory
from tests.support import sync_api
from tests.support.keyed_repositories import KINDS, key_of

# Shared fixtures
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow

# The string fields and their maximum lengths in characters.
TEXTS = {
    "Message.id": 64,
    "Message.from_node": 255,
    "Message.to_node": 255,
    "StateEntry.key": 255,
    "NodeState.node_id": 255,
    "RoutingEntry.destination": 255,
    "ConfigEntry.key": 255,
    "Node.name": 255,
    "Node.ip_address": 255,
    "Node.description": None,
    "Node.platform": 255,
    "Node.version": 255,
    "Node.public_key": None,
    "Mesh.name": 255,
    "Mesh.description": None,
    "Mesh.public_key": None,
}
MAY_BE_EMPTY = {name for name in TEXTS if name.endswith(("description", "platform", "version", "public_key"))}
REPOSITORIES = {factory._meta.model.__name__: name for name, (factory, _) in KINDS.items()}


def text_trip(uow: UnitOfWork, field: str, value: Any) -> Any:
    """Store an object with `value` in the given field, and return the value that is read back."""
    model, _, name = field.partition(".")
    kind = REPOSITORIES[model]
    stored = KINDS[kind][0].create(uow=uow, **{name: value})
    return getattr(getattr(uow, kind).get(key_of(kind, stored)), name)


many_values = settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large]
)

EDGES: list[Any] = [
    "",
    "  a \t\n\r ",
    "\u202e\u05e9\u05dc\u05d5\u05dd \u0645\u0631\u062d\u0628\u0627",  # Right-to-left text
    "\U0001f600\U0010ffff\U00010000",
    "e\u0301\u00e9",  # The same accented letter, decomposed and precomposed
    "'\"`''--;/*\\\\n\\u0000\\%_%%__",
    "{} {0} {key!r} %(key)s %s $1 :key",
    '{"a",NULL,b}',
    "".join(map(chr, range(1, 32))) + "\x7f\x80",
    "\ufffe\uffff\ufeff\ufffd\ud7ff\ue000",  # Noncharacters, and the code points next to the surrogate range
    "NULL",
    *("\0", "a\0b", "\ud800", "a\udfff", b"bytes", 5, 1.5),
    *(character * length for character in "x\U0001f600" for length in (64, 65, 255, 256, 100_000)),
]


def check_text(uow: UnitOfWork, field: str, value: Any) -> None:
    """Check that a string round-trips unchanged, or is rejected with its field name if it cannot be stored."""
    limit = TEXTS[field] or 100_000
    is_text = isinstance(value, str) and not re.search("[\0\ud800-\udfff]", value)
    if is_text and len(value) <= limit and (value or field in MAY_BE_EMPTY):
        assert text_trip(uow, field, value) == value
        return
    with pytest.raises(InvalidInputError) as error:
        text_trip(uow, field, value)
    assert error.value.field == field
    assert not error.value.retryable
    assert isinstance(error.value, ValueError)


@pytest.mark.parametrize("field", TEXTS)
def test_string_field_round_trips_or_is_rejected_with_field_name(shared: MeshStorage, field: str) -> None:
    with shared.unit_of_work() as uow:
        for value in EDGES:
            check_text(uow, field, value)


short_text = st.text("ab%_\\\u00e9\ue000\ud7ff\U0010ffff\x01", min_size=1, max_size=5)


@many_values
@given(keys=st.sets(short_text, max_size=12), prefix=st.just("") | short_text)
@example(keys={"\ud7fe", "\ud7fez", "\ud7ff"}, prefix="\ud7fe")
@example(keys={"\ud7ff", "\ud7ffz", "\ue000"}, prefix="\ud7ff")
@example(keys={"\U0010ffff" * 255, "\U0010ffff", "\U0010fffe"}, prefix="\U0010ffff")
@example(keys={"a\U0010ffff", "a\U0010ffff\U0010ffff", "b"}, prefix="a\U0010ffff")
@example(keys={"a", "a%", "a%b", "ab", "A", "_", "a_b"}, prefix="a%")
@example(keys={"a", "a_", "ab", "a\\", "a\\%"}, prefix="a_")
@example(keys={"a" * 255, "a" * 254, "a" * 254 + "b"}, prefix="a" * 254)
@example(keys={"a"}, prefix="x" * 300)
def test_prefix_filter_returns_exactly_keys_that_start_with_prefix(
    shared: MeshStorage, keys: set[str], prefix: str
) -> None:
    keys = keys | {prefix + key for key in keys if len(prefix + key) <= 9}
    with shared.unit_of_work() as uow:
        for key in keys:
            uow.state.put(key, b"")
            uow.runtime_config.put(key, key)
        expected = sorted(key for key in keys if key.startswith(prefix))
        assert [entry.key for entry in uow.state.stream(prefix, batch_size=3)] == expected
        assert uow.state.count(prefix) == len(expected)
        assert list(uow.runtime_config.all(prefix).items()) == [(key, key) for key in expected]


@pytest.mark.parametrize("content", [b"", b"\0", bytes(range(256)), b"\\x00", b"\xff" * 10_000], ids=len)
def test_bytes_values_round_trip_unchanged(uow: UnitOfWork, content: bytes) -> None:
    uow.state.put("k", content)
    uow.messages.store(MessageFactory.build(id="one", content=content))
    uow.messages.store_many([MessageFactory.build(id="many", content=content)])
    found = [uow.state.get("k").value, uow.messages.get("one").content, uow.messages.get("many").content]
    assert found == [content] * 3
    assert {type(value) for value in found} == {bytes}


@pytest.mark.heavy
def test_message_content_of_100_mb_round_trips_unchanged(storage: MeshStorage) -> None:
    content = os.urandom(100_000_000)
    storage.run(lambda uow: uow.messages.store(Message(id="large", from_node="a", to_node="b", content=content)))
    assert storage.run(lambda uow: uow.messages.get("large").content) == content


@pytest.mark.parametrize(
    "moment",
    [
        datetime(1, 1, 1, tzinfo=UTC),
        datetime(9999, 12, 31, 23, 59, 59, 999_999, tzinfo=UTC),
        datetime(1970, 1, 1, tzinfo=timezone(timedelta(hours=14))),
        datetime(2024, 2, 29, 12, 0, 0, 1, tzinfo=timezone(timedelta(hours=-12, minutes=-30))),
        datetime(1883, 11, 18, 12, tzinfo=timezone(timedelta(seconds=-17_762))),
    ],
    ids=str,
)
def test_timezone_aware_datetime_round_trips_unchanged(uow: UnitOfWork, moment: datetime) -> None:
    node = uow.nodes.add(NodeFactory.build(created=moment))
    assert uow.nodes.get(node.id).created == moment
