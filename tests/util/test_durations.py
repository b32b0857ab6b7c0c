"""Every duration argument accepts seconds or a `timedelta`, and rejects other values with an error that names it."""

import threading
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from mesh_storage import ConfigurationError, InvalidInputError, MeshStorage, Message, Settings
from mesh_storage._util.arguments import DAY_S, check_duration, check_seconds
from tests.support.helpers import message, refused


def in_work(work: Callable[[Any, Any], object]) -> Callable[[MeshStorage, Any], object]:
    """Return a function that runs `work` with a duration in a unit of work and then rolls back."""

    def call(storage: MeshStorage, value: Any) -> None:
        with storage.unit_of_work() as uow:
            work(uow, value)

    return call


def nothing(*_: object) -> None:
    """Do nothing."""


def consume(storage: MeshStorage, **terms: Any) -> None:
    stop = threading.Event()
    stop.set()
    storage.consume("b", nothing, stop=stop, **terms)


def begin(storage: MeshStorage, **options: Any) -> None:
    with storage.begin(**options):
        pass


def hold(storage: MeshStorage, **terms: Any) -> None:
    with storage.lease("leader", b"a", **{"ttl": 1, **terms}):
        pass


def cache(storage: MeshStorage, **terms: Any) -> None:
    storage.cached("redis://localhost", **terms).close()


def wait_for_change(storage: MeshStorage, *, poll: Any = 0.01, timeout: Any = 0.01) -> None:
    with storage.mirror("state", poll=poll) as mirror:
        storage.state.put("changed", b"")
        mirror.wait(timeout=timeout)


def long_poll(storage: MeshStorage, wait: Any) -> None:
    storage.messages.nack(storage.messages.claim("c", wait=wait), delay=0)


TAKEN: dict[str, Callable[[MeshStorage, Any], object]] = {
    "begin timeout": lambda storage, value: begin(storage, timeout=value),
    "begin max_lag": lambda storage, value: begin(storage, read_only=True, replica=True, max_lag=value),
    "run timeout": lambda storage, value: storage.run(nothing, timeout=value),
    "run within": lambda storage, value: storage.run(nothing, within=value),
    "with_options timeout": lambda storage, value: storage.with_options(timeout=value).state.find("k"),
    "with_options max_lag": lambda storage, value: storage.with_options(replica=True, max_lag=value).state.find("k"),
    "mirror poll": lambda storage, value: wait_for_change(storage, poll=value),
    "mirror.wait timeout": lambda storage, value: wait_for_change(storage, timeout=value),
    "messages.claim wait": long_poll,
    "messages.send expires": in_work(lambda uow, value: uow.messages.send(message(1), expires=value)),
    "lease ttl": lambda storage, value: hold(storage, ttl=value),
    "lease wait": lambda storage, value: hold(storage, wait=value),
    "watch poll": lambda storage, value: next(storage.watch("state", poll=value)),
    "cached max_age": lambda storage, value: cache(storage, max_age=value),
    "cached poll": lambda storage, value: cache(storage, poll=value),
    "consume lease": lambda storage, value: consume(storage, lease=value),
    "consume poll": lambda storage, value: consume(storage, poll=value),
    "maintain changes_older_than": lambda storage, value: storage.maintain(changes_older_than=value),
    "maintain messages_older_than": lambda storage, value: storage.maintain(messages_older_than=value),
    "state.put ttl": in_work(lambda uow, value: uow.state.put("k", b"", ttl=value)),
    "state.put_many ttl": in_work(lambda uow, value: uow.state.put_many({"k": b""}, ttl=value)),
    "runtime_config.put ttl": in_work(lambda uow, value: uow.runtime_config.put("k", 1, if_version=0, ttl=value)),
    "runtime_config.touch ttl": in_work(
        lambda uow, value: uow.runtime_config.touch("t", if_version=uow.runtime_config.put("t", 1).version, ttl=value)
    ),
    "messages.send delay": in_work(lambda uow, value: uow.messages.send(message(1), delay=value)),
    "messages.send_many delay": in_work(lambda uow, value: uow.messages.send_many([message(2)], delay=value)),
    "messages.claim lease": in_work(lambda uow, value: uow.messages.claim("b", lease=value)),
    "messages.extend lease": in_work(lambda uow, value: uow.messages.extend(uow.messages.claim("c"), value)),
    "messages.nack delay": in_work(lambda uow, value: uow.messages.nack(uow.messages.claim("c"), delay=value)),
    "node_states.stale older_than": in_work(lambda uow, value: uow.node_states.stale(value)),
    "node_states.mark_lost older_than": in_work(lambda uow, value: uow.node_states.mark_lost(value)),
}


@pytest.mark.parametrize("place", TAKEN)
def test_duration_arguments_accept_only_seconds_or_timedelta(storage: MeshStorage, place: str) -> None:
    take, field = TAKEN[place], place.split()[1]
    with storage.begin() as uow:
        uow.messages.send(Message(id="m", from_node="a", to_node="c", content=b""))
    for value in (5, 5.5, timedelta(seconds=5)):
        take(storage, value)
    for wrong in ("5", True, float("nan"), float("inf"), 10**400, timedelta.max, [5]):
        with refused(field, match=f"{field} must be seconds or a timedelta"):
            take(storage, wrong)


def test_ttl_in_seconds_and_as_timedelta_give_same_expiry(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        for ttl in (90, 90.0, timedelta(minutes=1.5)):
            entry = uow.state.put("k", b"", ttl=ttl)
            assert entry.expires_at is not None
            assert entry.updated_at is not None
            assert abs(entry.expires_at - entry.updated_at - timedelta(seconds=90)) < timedelta(seconds=1)


@settings(derandomize=True, database=None, deadline=None, max_examples=200)
@given(value=st.floats() | st.integers() | st.timedeltas(), zero=st.booleans())
@example(value=1e-9, zero=False)
@example(value=0, zero=False)
@example(value=-0.0, zero=True)
@example(value=float(DAY_S), zero=False)
def test_duration_check_preserves_valid_values_and_rejects_out_of_range(value: float | timedelta, zero: bool) -> None:
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    shortest = 0 if zero else None
    if 0 < seconds <= DAY_S or (zero and seconds == 0):
        assert check_seconds("ttl", value, DAY_S, shortest=shortest) == seconds
        read = check_duration("ttl", value, DAY_S, shortest=shortest)
        assert abs(read.total_seconds() - seconds) <= 1e-6
        assert bool(read) == bool(seconds)
    else:
        for check in (check_seconds, check_duration):
            with pytest.raises(InvalidInputError, match="ttl"):
                check("ttl", value, DAY_S, shortest=shortest)


@pytest.mark.parametrize("name", [name for name, field in Settings.model_fields.items() if field.annotation is float])
def test_duration_settings_accept_timedelta_within_their_range(name: str) -> None:
    assert getattr(Settings(**{name: timedelta(milliseconds=2500)}), name) == 2.5
    for wrong in (timedelta(seconds=-1), timedelta(days=1, seconds=1)):
        with pytest.raises(ConfigurationError, match=name):
            Settings(**{name: wrong})
