"""Compare the message queue with an in-memory model under random sequences of operations."""

import itertools
import os
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import Any, get_args

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from sqlalchemy import text

from mesh_storage import AlreadyExistsError, ConflictError, Delivery, MeshStorage, Message, NotFoundError
from mesh_storage._features.queue.types import State
from tests.support.helpers import HOUR, at_second
from tests.support.state_machines import run_state_machine_as_test

RUNS = settings(max_examples=25, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck))
MAX_ATTEMPTS = 4
# The statement uses a single timestamp for all rows, as the library's statements do.
LAPSE = """
    UPDATE mesh_deliveries SET available_at = (SELECT clock_timestamp())
    WHERE state IN ('queued', 'leased') AND available_at > (SELECT clock_timestamp())
"""
KEEP_FOREVER = "UPDATE mesh_deliveries SET expires_at = NULL WHERE expires_at <= now() RETURNING message_id, receiver"
SETTLING: dict[str, dict[str, Any]] = {
    "ack": {},
    "nack": {"delay": timedelta(0)},
    "nack later": {"delay": HOUR},
    "extend": {"lease": HOUR},
    "bury": {"reason": "reason"},
}

ids = st.sampled_from(["1", "2", "3", "4", "5"])
keys = st.sampled_from([None, None, "k", "l"])
receivers = st.sampled_from(["a", "b"])
# In a distributed database, a message can be sent only to its `to_node`.
everybody = st.lists(receivers, min_size=1, max_size=2, unique=True)
claimants = st.sampled_from(["a", "b", ["a", "b"]])
several = st.just(["a"]) if os.environ.get("MESH_STORAGE_TEST_DISTRIBUTE") == "1" else everybody


@dataclass
class Expected:
    """The expected state of a delivery in the in-memory model."""

    id: str
    receiver: str
    key: str | None
    seq: int
    state: str
    due: int | None
    """The logical time at which the delivery became due, or None if the delivery is not due."""
    attempts: int = 0
    token: int | None = None
    reason: str | None = None


class Deliveries(RuleBasedStateMachine):
    """A state machine that runs each step in a separate unit of work."""

    def __init__(self, storage: MeshStorage) -> None:
        super().__init__()
        self.storage = storage
        with storage.begin() as uow:
            uow.session.execute(text("TRUNCATE mesh_messages, mesh_deliveries, mesh_delivery_lanes"))
        self.stored: set[str] = set()
        self.queued: dict[str, set[str]] = {}
        """The receivers of the stored messages that have been queued at some time."""
        self.open: list[Expected] = []
        """The unacknowledged deliveries, in send order."""
        self.numbers = count()
        self.claimed: list[Delivery] = []

    def do(self, name: str, *arguments: Any, **named: Any) -> Any:
        """Call a method of `uow.messages` in a separate unit of work."""
        return self.storage.run(lambda uow: getattr(uow.messages, name)(*arguments, **named))

    def of(self, receiver: str, state: str) -> list[Expected]:
        return [each for each in self.open if (each.receiver, each.state) == (receiver, state)]

    def find(self, delivery: Delivery) -> Expected | None:
        """Return the expected delivery that matches this lease, or None if the lease is no longer held."""
        lease = (delivery.message.id, delivery.receiver, delivery.token, "leased", None)
        return next(
            (each for each in self.open if (each.id, each.receiver, each.token, each.state, each.due) == lease), None
        )

    def queue(self, id_: str, to: list[str], key: str | None, *, due: bool = True) -> None:
        self.stored.add(id_)
        if id_ in self.queued:
            return
        self.queued[id_] = {*to}
        moment = next(self.numbers) if due else None
        for receiver in sorted(to):
            behind = key is not None and any((each.receiver, each.key) == (receiver, key) for each in self.open)
            state = "waiting" if behind else "queued"
            self.open.append(Expected(id_, receiver, key, next(self.numbers), state, moment))

    def remove(self, gone: list[Expected]) -> None:
        """Remove deliveries from the model, and unblock the next delivery with each key."""
        moment = next(self.numbers)
        for each in gone:
            self.open.remove(each)
        for each in gone:
            if each.key is None:
                continue
            of_key = [one for one in self.open if (one.receiver, one.key) == (each.receiver, each.key)]
            if of_key and of_key[0].state == "waiting":
                of_key[0].state = "queued"
                of_key[0].due = None if of_key[0].due is None else moment

    @rule(id_=ids)
    def store(self, id_: str) -> None:
        self.do("store", message(id_))
        self.stored.add(id_)

    @rule(id_=ids, key=keys, to=several, delay=st.sampled_from([None, None, HOUR]))
    def send(self, id_: str, key: str | None, to: list[str], delay: timedelta | None) -> None:
        if self.queued.get(id_, {*to}) != {*to}:
            with pytest.raises(AlreadyExistsError):
                self.do("send", message(id_), key=key, receivers=to, delay=delay)
            return
        self.do("send", message(id_), key=key, receivers=to, delay=delay)
        self.queue(id_, to, key, due=delay is None)

    @rule(given=st.lists(ids, max_size=5))
    def send_many(self, given: list[str]) -> None:
        if any(self.queued.get(id_, {"a"}) != {"a"} for id_ in given):
            with pytest.raises(AlreadyExistsError):
                self.do("send_many", map(message, given))
            return
        new = [id_ for id_ in dict.fromkeys(given) if id_ not in self.queued]
        assert self.do("send_many", map(message, given)) == len(new)
        # Newly inserted messages are queued before messages that were already stored.
        stored = {*self.stored}
        for id_ in sorted(new, key=lambda each: each in stored):
            self.queue(id_, ["a"], None)

    @rule()
    def enqueue(self) -> None:
        left = sorted(self.stored - self.queued.keys())
        assert self.do("enqueue", since=0) == len(left)
        for id_ in left:
            self.queue(id_, ["a"], None)

    @rule(receiver=claimants, limit=st.integers(1, 3), kept=st.booleans())
    def claim(self, receiver: str | list[str], limit: int, kept: bool) -> None:
        with self.storage.unit_of_work() as uow:
            found = uow.messages.claim(receiver, limit=limit, lease=HOUR, max_attempts=MAX_ATTEMPTS)
            if kept:
                uow.commit()
        due = [each for each in self.open if each.receiver in receiver and each.due is not None]
        due = sorted(
            (each for each in due if each.state in ("queued", "leased")), key=lambda each: (each.due, each.seq)
        )
        # Dead-lettered deliveries do not count toward the limit.
        passed = 0
        expected = []
        for each in due:
            if len(expected) == limit:
                break
            passed += 1
            if each.attempts < MAX_ATTEMPTS:
                expected.append(each)
        assert [each.message.id for each in found] == [each.id for each in expected]
        if not kept:
            return
        for each in due[:passed]:
            each.due = None
            if each in expected:
                each.state, each.attempts = "leased", each.attempts + 1
                each.token = next(one.token for one in found if one.message.id == each.id)
            else:
                each.state, each.reason = "dead", f"not acknowledged in {MAX_ATTEMPTS} claims"
        assert [each.attempts for each in found] == [each.attempts for each in expected]
        self.claimed += found

    @rule(
        how=st.sampled_from(sorted(SETTLING)),
        picks=st.lists(st.integers(0, 1000), min_size=1, max_size=3),
        latest=st.booleans(),
        rebuilt=st.booleans(),
    )
    def settle(self, how: str, picks: list[int], latest: bool, rebuilt: bool) -> None:
        if not self.claimed:
            return
        pool = self.claimed[-3:] if latest else self.claimed
        chosen = list({id(each): each for each in (pool[pick % len(pool)] for pick in picks)}.values())
        found = [self.find(each) for each in chosen]
        if rebuilt:  # Rebuild each delivery from its message, receiver and token, as another process would.
            chosen = [Delivery(each.message, each.receiver, 0, each.token, leased_until=None) for each in chosen]
        held = [each for each in found if each is not None]
        if len(held) < len(found):
            with pytest.raises(ConflictError):
                self.do(how.split(maxsplit=1)[0], chosen, **SETTLING[how])
            return
        self.do(how.split(maxsplit=1)[0], chosen, **SETTLING[how])
        moment = next(self.numbers)
        if how == "ack":
            self.remove(held)
        for each in held:
            if how == "nack":
                each.state, each.due = "queued", moment
            elif how == "nack later":
                each.state = "queued"
            elif how == "bury":
                each.state, each.reason = "dead", "reason"

    @rule()
    def time_passes(self) -> None:
        self.storage.run(lambda uow: uow.session.execute(text(LAPSE)))
        moment = next(self.numbers)
        for each in self.open:
            if each.state in ("queued", "leased") and each.due is None:
                each.due = moment

    @rule(receiver=receivers, given=st.none() | st.lists(ids, max_size=3))
    def redrive(self, receiver: str, given: list[str] | None) -> None:
        back = [each for each in self.of(receiver, "dead") if given is None or each.id in given]
        assert self.do("redrive", receiver, given) == len(back)
        moment = next(self.numbers)
        for each in back:
            each.state, each.due, each.attempts, each.reason = "queued", moment, 0, None

    @rule(receiver=receivers, given=st.none() | st.lists(ids, max_size=3), held=st.booleans())
    def cancel(self, receiver: str, given: list[str] | None, *, held: bool) -> None:
        mine = [each for each in self.open if each.receiver == receiver and (given is None or each.id in given)]
        gone = [each for each in mine if held or each.state != "leased" or each.due is not None]
        assert self.do("cancel", receiver, given, held=held) == len(gone)
        # The model has no expiry, so the one that the remaining leases have got is removed again.
        expiring = self.storage.run(lambda uow: uow.session.execute(text(KEEP_FOREVER)).all())
        assert sorted(expiring) == sorted((each.id, each.receiver) for each in mine if each not in gone)
        self.remove(gone)

    @rule(id_=ids)
    def delete(self, id_: str) -> None:
        if id_ not in self.stored:
            with pytest.raises(NotFoundError):
                self.do("delete", id_)
            return
        self.do("delete", id_)
        self.forget([id_])

    @rule(given=st.lists(ids, max_size=4))
    def delete_many(self, given: list[str]) -> None:
        busy = {each.id for each in self.open if each.state != "dead"}
        gone = {*given} & self.stored - busy
        assert self.do("delete_many", given) == len(gone)
        self.forget(sorted(gone))

    @rule()
    def purge(self) -> None:
        gone = self.stored - {each.id for each in self.open}
        assert self.do("purge", at_second(1000)) == len(gone)
        self.forget(sorted(gone))

    def forget(self, gone: list[str]) -> None:
        self.stored -= {*gone}
        self.queued = {id_: to for id_, to in self.queued.items() if id_ not in gone}
        self.remove([each for each in self.open if each.id in gone])

    @invariant()
    def the_backlog_is_that_of_the_model(self) -> None:
        with self.storage.begin(read_only=True) as uow:
            for receiver in ("a", "b"):
                found = uow.messages.backlog(receiver)
                mine = [each for each in self.open if each.receiver == receiver]
                active = [each for each in mine if each.state in ("queued", "leased")]
                assert found.due == sum(each.due is not None for each in active)
                idle = [each.state for each in active if each.due is None]
                assert (found.leased, found.delayed) == (idle.count("leased"), idle.count("queued"))
                assert (found.waiting, found.dead) == (
                    len(self.of(receiver, "waiting")),
                    len(self.of(receiver, "dead")),
                )
                assert (found.oldest_due is None) == (found.due == 0)
                failed = [each for each in active if each.state == "queued" and each.due is None and each.attempts]
                held = [each.key for each in mine if each.key and (each.state == "dead" or each in failed)]
                assert list(found.held) == held
            dead = [(each.receiver, each.message.id, each.reason) for each in uow.messages.dead().items]
            assert dead == [
                (each.receiver, each.id, each.reason) for name in ("a", "b") for each in self.of(name, "dead")
            ]
            assert {each.id for each in uow.messages.stream()} == self.stored

    @invariant()
    def what_is_open_is_listed_in_the_order_of_sending(self) -> None:
        with self.storage.begin(read_only=True) as uow:
            for receiver, state in itertools.product(("a", "b", None), (None, *get_args(State))):
                expected = [
                    (each.id, each.receiver, shown(each))
                    for each in self.open
                    if receiver in (None, each.receiver) and state in (None, shown(each))
                ]
                for newest_first in (False, True):
                    page = uow.messages.deliveries(receiver, state=state, newest_first=newest_first)
                    found = [(each.message.id, each.receiver, each.state) for each in page.items]
                    assert found == (expected[::-1] if newest_first else expected)

    @invariant()
    def there_is_a_lane_for_each_key_with_a_delivery(self) -> None:
        with self.storage.begin(read_only=True) as uow:
            lanes = uow.session.execute(text("SELECT receiver, key FROM mesh_delivery_lanes")).all()
        assert {tuple(each) for each in lanes} == {(each.receiver, each.key) for each in self.open if each.key}


def shown(each: Expected) -> str:
    """Return the state that `deliveries()` reports for a delivery."""
    if each.state in ("queued", "leased") and each.due is not None:
        return "due"
    return "delayed" if each.state == "queued" else each.state


def message(id_: str) -> Message:
    return Message(id=id_, from_node="x", to_node="a", content=b"", timestamp=int(id_))


@pytest.mark.heavy
@pytest.mark.guarantee(name="deliveries")
def test_queue_matches_in_memory_model_under_random_operations(shared: MeshStorage) -> None:
    run_state_machine_as_test(lambda: Deliveries(shared), settings=RUNS)  # type: ignore[no-untyped-call]
