"""Compare each special form of a queue statement with the general form that could replace it.

A special form is kept only while the general form takes more than 1.1 times its elapsed time or client CPU.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from statistics import median
from typing import Any

from benchmarks.harness.samples import CONTENT
from mesh_storage import Delivery, MeshStorage, Message
from mesh_storage._features.messaging.scan_hints import BEGINNING
from mesh_storage._features.messaging.sql import ack, claim, enqueue, settle
from mesh_storage._postgres.statement import Step

Comparisons = dict[str, tuple[list[Step], list[Step]]]
"""The special and the general statements for the same work, by the name of the special form."""

_RECEIVERS = [f"node-{number}" for number in range(16)]


def _as_arrays(row: dict[str, Any], count: int = 1) -> dict[str, Any]:
    return {name: [] if value is None else [value] * count for name, value in row.items()}


def _compare_sends() -> Comparisons:
    general = enqueue.send_each(keyed=False)
    one: dict[str, Any] = {"id": "new", "from_node": "api", "to_node": "node", "content": CONTENT, "position": 0}
    one |= dict.fromkeys(("timestamp", "delay", "expires", "key"))
    many = _as_arrays(one, 1000) | {"id": [f"new-{number}" for number in range(1000)], "position": [*range(1000)]}
    options = {"delay": timedelta(0), "expires": None, "receivers": ["node"]}
    return {
        "send": ([(enqueue.send(keyed=False, to_others=False), one | options)], [(general, _as_arrays(one))]),
        "SEND_MANY": ([(enqueue.SEND_MANY, many | options)], [(general, many)]),
    }


def _compare_claims() -> Comparisons:
    lease = timedelta(minutes=1)
    terms = {"limit": 1, "floor": BEGINNING, "lease": lease, "max_attempts": 9, "counted": 1, "counted_again": 1}
    separate: list[Step] = [(claim.CLAIM, terms | {"receiver": receiver}) for receiver in _RECEIVERS]
    batch = _as_arrays({"count": 1, "lease": lease, "attempts": 9}, len(_RECEIVERS))
    return {
        "CLAIM": (separate[:1], [(claim.CLAIM_OF_MANY, terms | {"receiver": _RECEIVERS[:1]})]),
        "claim_each": (
            [(claim.claim_each(on_shard=False), batch | {"receiver": _RECEIVERS, "largest": 999})],
            separate,
        ),
    }


def _compare_acks(leased: list[Delivery]) -> Comparisons:
    one = settle.lease(leased[0]) | {"result": b"ok", "content": b"ok", "attempts": 1}
    following = settle.lease(leased[1])
    both = one | {f"next_{name}": value for name, value in following.items()}
    many = settle.leases(leased)
    unkeyed = ack.ack_unkeyed(many_receivers=False)
    return {
        "ack_unkeyed": ([(unkeyed, many)], [(ack.ack(many_receivers=False), many)]),
        "ACK_ONE": ([(ack.ACK_ONE, one)], [(unkeyed, settle.leases(leased[:1]))]),
        "ACK_ONE_WITH_RESULT": ([(ack.ACK_ONE_WITH_RESULT, one)], [(ack.ACK_WITH_RESULTS, _as_arrays(one))]),
        "ack_and_attempt": (
            [(ack.ack_and_attempt(many_receivers=False, next_first=False), both)],
            [(ack.ACK_ONE, one), (settle.ATTEMPT, one | following)],
        ),
    }


def _time(storage: MeshStorage, steps: list[Step], clock: Callable[[], float]) -> float:
    with storage.begin() as uow:
        uow.state.find("begin")
        started = clock()
        counts = [uow._transaction.execute(*step) for step in steps]
        seconds = clock() - started
        uow.rollback()
    assert all(counts), "a statement found no row"
    return seconds


def measure(storage: MeshStorage, rounds: int, clock: Callable[[], float] = time.perf_counter) -> dict[str, float]:
    """Return how many times as long each general form takes, as the median of interleaved rounds."""
    storage.messages.send_many(
        Message(id=f"{receiver}-{number}", from_node="api", to_node=receiver, content=CONTENT)
        for number in range(200)
        for receiver in _RECEIVERS
    )
    leased = storage.messages.claim(_RECEIVERS[0], limit=100, lease=3600)
    return {
        name: median(_time(storage, general, clock) / _time(storage, special, clock) for _ in range(rounds))
        for name, (special, general) in (_compare_acks(leased) | _compare_claims() | _compare_sends()).items()
    }


if __name__ == "__main__":
    for title, timer in (("elapsed time", time.perf_counter), ("client CPU", time.process_time)):
        with MeshStorage.open("memory:") as temporary:
            for form, ratio in measure(temporary, 200, timer).items():
                print(f"{form}: the general form takes {ratio:.2f} times the {title}")
