"""Messages and results with JSON, and generated message ids."""

import math
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
from pydantic import BaseModel, Field, SecretStr

from mesh_storage import ConflictError, InvalidInputError, Message
from tests.support import both_apis

storage = both_apis.storage


class Upgrade(BaseModel):
    version: str = Field(alias="firmwareVersion")
    at: datetime | None = None
    limits: dict[str, float] = {}


class Renamed(BaseModel):
    version: str = Field(serialization_alias="firmwareVersion")


class Login(BaseModel):
    password: SecretStr


@dataclass
class Report:
    ports: tuple[int, ...]
    detail: Any = None


class Rollback(Upgrade):
    reason: str


class Plan(BaseModel):
    steps: list[Upgrade] = []
    note: str = Field("", exclude=True)
    _draft: bool = False


@dataclass(eq=False)
class Batch:
    plans: dict[str, Plan]


UPGRADE = Upgrade(firmwareVersion="2.0", at=datetime(2027, 1, 1, tzinfo=UTC))
CYCLE = []
CYCLE.append(CYCLE)


def command(**payload):
    return Message(from_node="api", to_node="gw", **payload)


@pytest.mark.parametrize("value", [None, False, 0, "", "é\0", 1e308, 2**70, [], {"a": [1, 1.0, {"b": None}]}])
def test_json_value_reads_back_equal(value):
    assert repr(command(json=value).json()) == repr(value)


@pytest.mark.parametrize("value", [UPGRADE, Renamed(version="2.0"), Report((1, 2))])
def test_model_reads_back_equal(value):
    assert command(json=value).json(type(value)) == value
    assert command(json=[value]).json(list[type(value)]) == [value]


@pytest.mark.parametrize(
    "value",
    [
        *(math.nan, [math.inf], {1: "hush"}, ("hush",), {"hush"}, b"hush", "hush\ud800", CYCLE, Report, object()),
        Upgrade(firmwareVersion="hush", limits={"load": math.nan}),
        Login(password=SecretStr("hush")),
        Report(("hush",)),
        Report((), {1: "hush"}),
        Report((), object()),
        Plan(steps=[Rollback(firmwareVersion="1.0", reason="hush")]),
        Plan(note="hush"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_that_would_change_is_rejected(value):
    with pytest.raises(InvalidInputError) as caught:
        command(json=value)
    assert caught.value.field == "json"
    assert "hush" not in str(caught.value)


def test_private_attributes_and_identity_are_not_part_of_a_value():
    plan = Plan(steps=[UPGRADE])
    plan._draft = True
    assert command(json=Batch({"a": plan})).json(Batch).plans == {"a": Plan(steps=[UPGRADE])}


def test_message_takes_only_one_payload():
    with pytest.raises(InvalidInputError, match="either content or json"):
        command(json=None, content=b"")


@pytest.mark.parametrize(
    ("content", "problem"),
    [(b"hush", "is not JSON"), (b'{"firmwareVersion": "", "limits": {"hush": "hush"}}', "float_parsing in limits")],
)
def test_invalid_content_is_not_quoted(content, problem):
    with pytest.raises(InvalidInputError, match=problem) as caught:
        command(content=content).json(Upgrade)
    assert "hush" not in "".join(traceback.format_exception(caught.value))


def test_message_with_generated_id_is_sent_once(storage):
    message = command(json=UPGRADE)
    assert message.id != command(json=UPGRADE).id
    storage.messages.send(message)
    storage.messages.send(message)
    (delivery,) = storage.messages.claim("gw", limit=2)
    assert (delivery.message.id, delivery.message.json(Upgrade)) == (message.id, UPGRADE)


def test_results_take_json_in_batches_and_in_a_unit_of_work(storage):
    values = [None, 0, {"ok": True}, Report((1,))]
    storage.messages.send_many(command(json=number) for number in range(5))
    *deliveries, last = storage.messages.claim("gw", limit=5)
    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(lambda delivery, value: storage.messages.ack(delivery, json=value), deliveries, values))
    with storage.begin() as uow:
        assert uow.messages.ack(last, json=UPGRADE)
    results = [storage.messages.results(delivery.message.id).items[0] for delivery in deliveries]
    assert [result.json() for result in results[:3]] == values[:3]
    assert (results[0].result, results[3].json(Report)) == (b"null", values[3])
    assert not storage.messages.ack(last, json=UPGRADE)
    with pytest.raises(ConflictError, match="another result"):
        storage.messages.ack(last, json=None)
    with pytest.raises(InvalidInputError, match="either result or json"):
        storage.messages.ack(last, result=b"", json=None)


def test_assignment_to_json_is_refused():
    message = Message(from_node="a", to_node="b", json=1)
    with pytest.raises(AttributeError, match="pass json= to the constructor"):
        message.json = 2
    assert message.json() == 1


def test_json_counts_the_errors_if_they_are_too_many_to_list():
    with pytest.raises(InvalidInputError, match="is not a valid list: it has 20,000 errors"):
        Message(json=["secret"] * 20_000).json(list[int])
