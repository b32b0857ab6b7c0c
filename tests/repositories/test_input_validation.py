"""Every write method checks the limits in docs/reference/models.md before it sends a value."""

import math
import time
from collections.abc import Callable
from contextlib import nullcontext
from datetime import datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest
from sqlalchemy import CheckConstraint, text

from mesh_storage import InvalidInputError, MeshStorage, Message, Node, UnitOfWork, schema
from mesh_storage.models.base import Base
from mesh_storage.models.inspection import public_name
from mesh_storage.testing import MeshFactory, MessageFactory, NodeFactory, RouteFactory
from tests.support.helpers import listening

A, B = f"node_{'0' * 26}", f"node_{'1' * 26}"
STATUS = ["lost", "", "STATUS_lost", "STATUS_", "STATUS_UP\n", "STATUS_ÄNDERUNG", f"STATUS_{'X' * 249}", 5]
METRIC = [-1, -0.5, math.inf, math.nan, "10", True, *map(Decimal, ("NaN", "sNaN", "Infinity", "1e200000", "1e-20000"))]
EARLY = datetime(1, 1, 1, tzinfo=timezone(timedelta(hours=1)))
LATE = datetime(9999, 12, 31, 23, tzinfo=timezone(timedelta(hours=-2)))
WRONG: dict[str, list[Any]] = {
    "Mesh.id": ["x", A.lower() + "x"],
    "Mesh.name": ["", None],
    "Mesh.status": STATUS,
    "Node.id": ["x", "node_" + "u" * 26, "node_" + "I" * 26, A + "\n"],
    "Node.name": ["", None],
    "Node.ip_address": ["", None],
    "Node.port": [0, -1, 65_536, 2**31, 2**70, "80", True, 80.0],
    "Node.labels": [[], {"a": 1}, {"a b": ""}, {str(number): "" for number in range(65)}],
    "Node.region_id": [""],
    "Node.status": STATUS,
    "Node.created": ["2024-01-01", 0, datetime(2024, 1, 1), EARLY, LATE],  # noqa: DTZ001 - naive on purpose
    "Route.id": ["x"],
    "Route.source_node_id": ["x", None],
    "Route.target_node_id": [A, "x", None],
    "Route.bidirectional": [1],
    "Route.latency_ms": METRIC,
    "Route.bandwidth_mbps": METRIC,
    "Route.cost": [-1, 2**31, 2**63, 1.5],
    "Route.status": STATUS,
    "Message.id": ["", "x" * 65, None],
    "Message.from_node": ["", "x" * 256],
    "Message.to_node": ["", "x" * 256],
    "Message.content": ["text", None, bytearray(b"x")],
    "Message.timestamp": [2**63, -(2**63) - 1, 1.5, True, "5"],
    "StateEntry.key": ["", "x" * 256],
    "StateEntry.value": ["text", None, 1, [1], bytearray(b"x"), memoryview(b"x")],
    "NodeState.node_id": ["", "x" * 256],
    "LogEntry.term": [-1, 2**63, True, "1"],
    "LogEntry.index": [0, -1, 2**63, 1.0, None],
    "RoutingEntry.destination": ["", "x" * 256],
    "ConfigEntry.key": ["", "x" * 256],
}
Store = Callable[[UnitOfWork, str, Any], object]


def infrastructure(repository: str, factory: Any, **others: Any) -> list[Store]:
    def build(name: str, value: Any) -> Any:
        return factory.build(**{**others, name: value})

    def update(uow: UnitOfWork, name: str, value: Any) -> object:
        entity = build("id", A)
        setattr(entity, name, value)
        return getattr(uow, repository).update(entity)

    return [
        lambda uow, name, value: getattr(uow, repository).add(build(name, value)),
        lambda uow, name, value: getattr(uow, repository).add_many([build("status", None), build(name, value)]),
        update,
    ]


WAYS: dict[str, list[Store]] = {
    "Mesh": infrastructure("meshes", MeshFactory),
    "Node": infrastructure("nodes", NodeFactory),
    "Route": infrastructure("routes", RouteFactory, source_node_id=A, target_node_id=B),
    "Message": [
        lambda uow, name, value: uow.messages.store(MessageFactory.build(**{name: value})),
        lambda uow, name, value: uow.messages.store_many([MessageFactory.build(**{name: value})]),
        lambda uow, name, value: uow.messages.send(MessageFactory.build(**{name: value})),
        lambda uow, name, value: uow.messages.send_many([MessageFactory.build(**{name: value})]),
    ],
    "StateEntry": [
        lambda uow, name, value: uow.state.put(**{"key": "k", "value": b"", name: value}),
        lambda uow, name, value: uow.state.put_many({value: b""} if name == "key" else {"k": value}),
    ],
    "NodeState": [
        lambda uow, _, value: uow.node_states.put(value, {}),
        lambda uow, _, value: uow.node_states.merge(value, {}),
    ],
    "LogEntry": [
        lambda uow, name, value: uow.consensus_log.append(**{"term": 1, "index": 1, "entry": 0, name: value}),
        lambda uow, name, value: uow.consensus_log.append_many(
            [tuple({"term": 1, "index": 1, "entry": 0, name: value}.values())]
        ),
    ],
    "RoutingEntry": [
        lambda uow, _, value: uow.routing_table.put(value, {}),
        lambda uow, _, value: uow.routing_table.replace_all({value: {}}),
    ],
    "ConfigEntry": [
        lambda uow, _, value: uow.runtime_config.put(value, {}),
        lambda uow, _, value: uow.runtime_config.put_many({value: {}}),
    ],
}


def test_validation_cases_cover_every_check_constraint() -> None:
    found = set()
    for mapper in Base.registry.mappers:
        table: Any = mapper.local_table
        for constraint in table.constraints:
            if isinstance(constraint, CheckConstraint) and mapper.class_.__module__.startswith("mesh_storage."):
                column = str(constraint.name).removeprefix(f"{table.name}_").removesuffix("_check")
                name = public_name(mapper.get_property_by_column(table.c[column]).key)
                found.add(f"{mapper.class_.__name__}.{name}")
    assert found <= WRONG.keys()


@pytest.mark.parametrize("field", WRONG)
def test_invalid_field_value_is_rejected_before_reaching_server(shared: MeshStorage, field: str) -> None:
    model, _, name = field.partition(".")
    for value in WRONG[field]:
        for store in WAYS[model]:
            with shared.unit_of_work() as uow:
                with pytest.raises(InvalidInputError) as error:
                    store(uow, name, value)
                assert (error.value.field, error.value.sqlstate) == (field, None), value


@pytest.mark.timing
def test_default_message_timestamp_is_rounded_down(shared: MeshStorage) -> None:
    with shared.unit_of_work() as uow:
        # Begin in the second half of a second, when rounding and rounding down give different results.
        while (now := uow.session.execute(text("SELECT extract(epoch FROM now())")).scalar_one()) % 1 <= 0.5:
            uow.rollback()
            time.sleep(0.05)
        messages = [Message(id=str(number), from_node="a", to_node="b", content=b"") for number in range(5)]
        uow.messages.store(messages[0])
        uow.messages.store_many([messages[1]])
        uow.messages.send(messages[2])
        uow.messages.send_many([messages[3]])
        uow.session.add(messages[4])
        uow.session.flush()
        assert {message.timestamp for message in uow.messages.page().items} == {math.floor(now)}


def test_oversized_json_is_rejected_before_encoding(shared: MeshStorage) -> None:
    value = {"text": "x" * 2**28, "unencodable": object()}  # The encoder would raise a different error.
    with shared.unit_of_work() as uow, pytest.raises(InvalidInputError, match="bytes of text") as error:
        uow.runtime_config.put("k", value)
    assert (error.value.field, error.value.sqlstate) == ("ConfigEntry.value", None)


@pytest.mark.parametrize("count", [1, 200])
def test_omitted_field_is_reported_as_missing(storage: MeshStorage, count: int) -> None:
    with pytest.raises(InvalidInputError, match=r"Node\.ip_address is missing"):
        storage.nodes.add_many(Node(name=str(number)) for number in range(count))
    with pytest.raises(InvalidInputError, match=r"Message\.content is missing"):
        storage.messages.send_many(Message(id=str(number), from_node="a", to_node="b") for number in range(count))


@pytest.mark.parametrize("path", ["fast", "session"])
def test_missing_fields_are_reported_in_column_order(storage: MeshStorage, path: str) -> None:
    values = {"id": "m", "from_node": "a", "to_node": "b", "content": b"", "timestamp": 1, "queued": False}
    given: dict[str, Any] = {"id": None}  # An omitted id would be generated.
    with listening("after_insert", lambda *_: None, Message) if path == "session" else nullcontext():
        for name, value in values.items():
            with pytest.raises(InvalidInputError, match=rf"Message\.{name} is missing"):
                storage.repository(Message).add(Message(**given))
            given[name] = value
        assert storage.repository(Message).add(Message(**given)).id == "m"


@pytest.mark.parametrize("function", [schema.current, schema.examine])
def test_url_instead_of_a_connection_is_rejected(function: Callable[[Any], object]) -> None:
    with pytest.raises(InvalidInputError, match="connection must be a SQLAlchemy Connection"):
        function("memory:")
