"""JSON values round-trip with the same values and types, or are rejected with an error that names the field."""

import itertools
import json
from collections import OrderedDict
from collections.abc import Callable
from contextlib import nullcontext
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import text as sql

from mesh_storage import (
    ConfigEntry,
    ConflictError,
    InvalidInputError,
    LogEntry,
    MeshStorage,
    MeshStorageError,
    UnitOfWork,
)
from tests.support import sync_api

# Shared fixtures
unchanged = sync_api.unchanged
uow = sync_api.uow


class Json(NamedTuple):
    """A JSON field and a function that writes a value to the field and reads it back."""

    field: str
    trip: Callable[[UnitOfWork, Any], Any]


def put_many_trip(uow: UnitOfWork, value: Any) -> Any:
    uow.node_states.put_many({"n": value})
    return uow.node_states.get("n").state


def log_trip(uow: UnitOfWork, value: Any) -> Any:
    index = uow.consensus_log.last_index() + 1
    uow.consensus_log.append(1, index, value)
    return uow.consensus_log.get(index).entry


def log_many_trip(uow: UnitOfWork, value: Any) -> Any:
    index = uow.consensus_log.last_index() + 1
    uow.consensus_log.append_many([LogEntry(term=1, index=index, entry=value)])
    return uow.consensus_log.get(index).entry


def replace_trip(uow: UnitOfWork, value: Any) -> Any:
    uow.routing_table.replace_all({})
    uow.routing_table.replace_all({"d": value})
    return uow.routing_table.all()["d"]


def put_trip(uow: UnitOfWork, value: Any) -> Any:
    returned, found = uow.runtime_config.put("k", value).value, uow.runtime_config.value("k")
    assert strict(returned) == strict(found)
    return found


def merge_trip(uow: UnitOfWork, value: Any) -> Any:
    return uow.node_states.merge("merged", {"k": value}).state["k"]


JSONS = [
    Json("ConfigEntry.value", put_trip),
    Json("NodeState.state", put_many_trip),
    Json("RoutingEntry.route", replace_trip),
    Json("LogEntry.entry", log_trip),
    Json("LogEntry.entry", log_many_trip),
    Json("patch", merge_trip),
]
every_json = pytest.mark.parametrize("kind", JSONS, ids=lambda kind: kind.trip.__name__)


def strict(value: Any) -> str:
    """Serialize a JSON value so that 1, 1.0 and true differ and the key order is ignored."""
    return json.dumps(value, sort_keys=True)


def nested(depth: int) -> Any:
    return json.loads("[" * depth + "]" * depth)


VALUES: list[Any] = [
    *(None, True, False, "", [], {}, {"": None}),
    # The last integer has the maximum number of digits.
    *(0, 0.0, 1, 1.0, 2**53 + 1, 2**63, -(2**64), 10**400, 10**4299),
    *(1.7976931348623157e308, -1e308, 5e-324, 2.2250738585072014e-308, 1e15, 1e16, 1e22, 1e23, 1e-7, 0.1, 1 / 3),
    {"a": [], "b": {}, "c": [[], {}], "d": [{"e": []}]},
    {"a": [1, 1.0, True, None, "x", {"b": [1e300, -1e16, 10**30]}], "\u00e9": {"\U0001f600": "\U0010ffff"}},
    {"a": 1, "A": 2, "e\u0301": 3, "\u00e9": 4, " a": 5},
    {"1": 1, "01": 2, "1.0": 3, "null": 4},
    ["null", "1e400", "\\u0000", '"', "\\", "{}", "NaN", "\u2028\u2029"],
    "".join(map(chr, range(1, 32))),
    nested(199),
    list(range(10_000)),
    "\u00e9" * 1_000_000,
    {f"key {number}": {"n": number} for number in range(5000)},
]
REFUSED = {
    "NaN": float("nan"),
    "infinity": float("inf"),
    "a tuple": (1, 2),
    "bytes": b"x",
    "a Decimal": Decimal(1),
    "an int as key": {1: 2},
    "None as key": {"a": {None: 1}},
    "NUL": "a\0",
    "NUL in a key": {"a\0": 1},
    "a lone surrogate": "\ud800",
    "a lone surrogate in a key": {"\udc00": 1},
    "a pair of surrogates": "\ud83d\ude00",
    "too many digits": 10**4300,
    "nested 201 deep": nested(201),
}


@every_json
def test_json_edge_values_round_trip_with_same_type(shared: MeshStorage, kind: Json) -> None:
    with shared.unit_of_work() as uow:
        for value in VALUES:
            assert strict(kind.trip(uow, value)) == strict(value)


@pytest.mark.parametrize("value", REFUSED.values(), ids=list(REFUSED))
def test_invalid_nested_json_value_is_rejected_with_field_name(shared: MeshStorage, value: Any) -> None:
    with shared.unit_of_work() as uow:
        for kind in JSONS:
            for given_value in (value, [1, value, {}], {"k": value}, {"a": [1, {"b": [value]}]}):
                if isinstance(given_value, bytes) and kind.field == "LogEntry.entry":
                    continue  # A log entry may be bytes as well as JSON.
                with pytest.raises(InvalidInputError) as error:
                    kind.trip(uow, given_value)
                assert error.value.field == kind.field
        uow.runtime_config.put("the unit of work", "goes on")


def test_json_nested_200_levels_deep_is_accepted(uow: UnitOfWork) -> None:
    assert put_trip(uow, nested(200)) == nested(200)


def test_json_with_circular_reference_is_rejected(uow: UnitOfWork) -> None:
    value: list[Any] = []
    value.append(value)
    with pytest.raises(InvalidInputError) as error:
        uow.runtime_config.put("k", value)
    assert error.value.field == "ConfigEntry.value"


@every_json
def test_json_negative_zero_reads_back_as_float_zero(shared: MeshStorage, kind: Json) -> None:
    with shared.unit_of_work() as uow:
        assert strict(kind.trip(uow, -0.0)) in ("0.0", "-0.0")


def test_dict_subclass_with_custom_equality_is_stored_as_plain_dict(uow: UnitOfWork) -> None:
    class Strange(dict[str, int]):
        __hash__ = None  # type: ignore[assignment]

        def __eq__(self, _: object) -> bool:
            raise ZeroDivisionError

    assert put_trip(uow, [Strange(b=1, a=2), OrderedDict(b=1, a=2)]) == [{"a": 2, "b": 1}] * 2


class Color(Enum):
    """An enum whose members compare equal to a JSON string but are not valid JSON values."""

    RED = "red"

    def __eq__(self, other: object) -> bool:
        return other == self.value

    def __hash__(self) -> int:
        return hash(self.value)


def test_non_json_type_is_rejected_even_if_equal_to_json_value(uow: UnitOfWork) -> None:
    celsius = type("Celsius", (float,), {})
    for value, beside in itertools.product((celsius(2.5), Color.RED, itertools.count()), (None, 1e300, -0.0)):
        with pytest.raises(InvalidInputError), uow.savepoint():
            uow.runtime_config.put("k", [value, beside])


plain_text = st.text(max_size=12).map(lambda value: value.replace("\0", ""))
floats = st.floats(allow_nan=False, allow_infinity=False).map(lambda value: value + 0.0)
any_json = st.recursive(
    st.none() | st.booleans() | st.integers() | floats | st.integers(-(10**60), 10**60) | plain_text,
    lambda children: st.lists(children, max_size=5) | st.dictionaries(plain_text, children, max_size=5),
    max_leaves=20,
)


@pytest.mark.heavy
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
@given(values=st.lists(any_json, min_size=1, max_size=5))
def test_generated_json_values_round_trip_with_same_type(shared: MeshStorage, values: list[Any]) -> None:
    with shared.unit_of_work() as uow:
        for kind in JSONS:
            assert [strict(kind.trip(uow, value)) for value in values] == [strict(value) for value in values]


@pytest.mark.heavy
def test_very_long_json_integer_from_another_service_is_readable(uow: UnitOfWork) -> None:
    long = [10**5000 - 1, {"a": -(10**100_000)}]
    made = "CAST(:json AS jsonb)"
    written = "[" + "9" * 5000 + ', {"a": -1' + "0" * 100_000 + "}]"
    uow.session.execute(sql(f"INSERT INTO mesh_runtime_config VALUES ('long', {made}), ('n', '1')"), {"json": written})
    uow.session.execute(sql(f"INSERT INTO mesh_consensus_log VALUES (1, 1, {made})"), {"json": written})
    assert uow.runtime_config.all() == {"long": long, "n": 1}
    assert [entry.value for entry in uow.runtime_config.page().items] == [long, 1]
    assert uow.session.get_one(ConfigEntry, "long").value == long
    assert uow.consensus_log.get(1).entry == long
    with pytest.raises(ConflictError), uow.savepoint():
        uow.consensus_log.append(1, 1, [1, {"a": 1}])


def test_deeply_nested_json_from_another_service_loads_or_raises_clear_error(uow: UnitOfWork) -> None:
    for key, depth in (("deep", 500), ("deeper", 5000)):
        nest = "CAST(repeat('[', :depth) || repeat(']', :depth) AS jsonb)"
        uow.session.execute(sql(f"INSERT INTO mesh_runtime_config VALUES (:key, {nest})"), {"key": key, "depth": depth})
    assert isinstance(uow.runtime_config.value("deep"), list)
    try:
        json.loads("[" * 5000 + "]" * 5000)
    except RecursionError:  # The depth that Python can parse depends on the size of the stack.
        refused: Any = pytest.raises(
            MeshStorageError, match="a JSON value stored by another service is nested too deep"
        )
    else:
        refused = nullcontext()
    with refused, uow.savepoint():
        assert isinstance(uow.runtime_config.all()["deeper"], list)
    with refused, uow.savepoint():
        assert isinstance(uow.session.get_one(ConfigEntry, "deeper").value, list)
    uow.session.expire_all()
    uow.runtime_config.put("deeper", 1)
    assert uow.runtime_config.value("deeper") == 1


@pytest.mark.parametrize("cyclic", [False, True])
def test_session_writes_deep_json_back_only_after_a_change(uow: UnitOfWork, cyclic: bool) -> None:
    nest = "CAST(repeat('[', 700) || repeat(']', 700) AS jsonb)"
    uow.session.execute(sql(f"INSERT INTO mesh_runtime_config VALUES ('deep', {nest})"))
    with uow.savepoint():
        entry = uow.session.get_one(ConfigEntry, "deep")
    with pytest.raises(InvalidInputError, match="value"), uow.savepoint():
        entry.value.append(entry.value if cyclic else 1)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        pytest.param([0] * 200, "more than 1000 bytes", id="numbers"),
        pytest.param(b"x" * 1001, "more than 1000 bytes", id="bytes"),
        pytest.param("é" * 1001, "more than 1000 bytes", id="text"),
        pytest.param("\x01" * 900, "limit of 4000 bytes", id="escapes"),
    ],
)
def test_oversized_value_is_rejected(
    uow: UnitOfWork, monkeypatch: pytest.MonkeyPatch, value: Any, problem: str
) -> None:
    # Reaching the real limits would take gigabytes of memory.
    for name, limit in {"_SMALL_BYTES": 100, "MAX_VALUE_BYTES": 1000, "MAX_STATEMENT_BYTES": 4000}.items():
        monkeypatch.setattr(f"mesh_storage._util.nested_sizes.{name}", limit)
    with pytest.raises(InvalidInputError, match=problem):
        uow.runtime_config.put_many({"huge": {"a": value}})
    assert uow.runtime_config.find("huge") is None
