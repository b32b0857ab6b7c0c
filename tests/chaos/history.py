"""Record the outcomes and durations that callers observed, and compare them with the final database contents."""

import math
import time
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

import psycopg

from tests.chaos import failures

TOLERANCE_S = 1.0
"""The time by which a call may exceed its timeout."""

_FOUND = """
    SELECT split_part(id, '/', 1), count(*), bool_and(content = convert_to(split_part(id, '/', 1), 'UTF8'))
    FROM mesh_messages GROUP BY 1
    UNION ALL SELECT node_name, 1, ip_address = '10.0.0.1' FROM nodes
    UNION ALL SELECT token, 1, true
    FROM mesh_state, unnest(string_to_array(trim(convert_from(value, 'UTF8')), ' ')) AS token
    WHERE key NOT LIKE 'overwritten/%'
    UNION ALL SELECT token, 1, true FROM mesh_node_state, jsonb_object_keys(state) AS token
"""
_EFFECTS = "SELECT split_part(key, '/', 2) FROM mesh_state WHERE key LIKE 'effect/%'"
# Rows with the same xmin were written by one transaction. A direct call writes one such row, so the rows are a batch.
_TRANSACTIONS = """
    SELECT array_agg(id) FROM (
        SELECT xmin::text, id::text FROM mesh_messages
        UNION ALL SELECT xmin::text, node_id FROM mesh_node_state
        UNION ALL SELECT xmin::text, key FROM mesh_state
    ) AS written (transaction, id) GROUP BY transaction HAVING count(*) > 1
"""
_OUTCOMES = """
    SELECT message_id, token, result, settled_at, count(*) OVER (PARTITION BY xmin::text) > 1 FROM mesh_outcomes
"""


@dataclass
class Acknowledgment:
    """One direct `ack`, and the outcome that was reported to its caller."""

    side: str
    message_id: str
    token: int
    result: bytes | None
    outcome: str = "cancelled"


class Starvation:
    """Measures how late an idle thread or task wakes up, which is caused by machine load and not by the library.

    A call that exceeds its timeout by no more than this delay is considered on time.
    """

    NAP_S = 0.02

    def __init__(self) -> None:
        self._late: list[tuple[float, float]] = []
        self._begun = math.inf

    def asleep(self) -> None:
        self._begun = time.monotonic()

    def woken(self) -> None:
        self._late.append((time.monotonic(), self._late_by_now()))
        self._begun = math.inf

    def since(self, moment: float) -> float:
        """Return the total wake-up delay in seconds since the time `moment`."""
        naps = takewhile(lambda nap: nap[0] > moment, reversed(self._late))
        return self._late_by_now() + sum(late for _, late in naps)

    def _late_by_now(self) -> float:
        return max(0.0, time.monotonic() - self._begun - self.NAP_S)

    @property
    def worst(self) -> float:
        return max(late for _, late in self._late)


class Record:
    """The observations of all workers."""

    def __init__(self) -> None:
        self.told = dict[str, tuple[str, int]]()
        """The outcome reported to the caller of each transaction, and the transaction's row count."""
        self.errors = Counter[str]()
        self.disturbances = Counter[str]()
        self.faults: list[str] = []
        """The guarantee violations detected during the run."""
        self.wrong = dict[str, list[str]]()
        """The transactions whose stored rows contradict the reported outcome."""
        self.slowest = dict[str, float]()
        """For each kind of call, the most seconds by which a call exceeded its timeout."""
        self.direct = dict[str, tuple[str, str]]()
        """The side (thread or task) and the kind of each direct write, by token."""
        self.succeeded = Counter[tuple[str, str, bool]]()
        """The number of successful direct calls by side, by kind, and by whether the call had a timeout."""
        self.batched = Counter[tuple[str, str]]()
        """The number of direct writes that shared a transaction with another direct write, by side and kind."""
        self.versions = dict[str, int]()
        """The version that each direct `state.put` returned. A repeated write would change the stored version."""
        self.claims: list[tuple[str, int]] = []
        """The message id and the lease token of each delivery that a direct claim returned."""
        self.acknowledgments: list[Acknowledgment] = []
        self.latest_command = dict[str, str]()
        """The last command that was sent to each device with an ordering key."""
        self.predecessors = dict[str, str | None]()
        """For each command with an ordering key, one that had been committed to the same key before it was sent."""
        self.hot_versions: list[int] = []
        """The version that each write to the hot key returned."""
        self.succeeded_within = Counter[str]()
        """The number of successful direct calls with `within`, by side."""
        self.started = time.monotonic()
        self.calls = 0
        self.starvation = {"thread": Starvation(), "task": Starvation()}

    @contextmanager
    def limit(self, side: str, kind: str, seconds: float) -> Generator[None]:
        """Time a call in a thread or task, and record a fault if it exceeds `seconds` plus the tolerance."""
        begun = time.monotonic()
        try:
            yield
        finally:
            over = time.monotonic() - begun - seconds
            self.calls += 1
            if over > 0:
                over -= self.starvation[side].since(begun + seconds)
            self.slowest[kind] = max(over, self.slowest.get(kind, over))
            if over > TOLERANCE_S:
                self.fault(f"{side}: {kind} took {over:.2f} s more than its limit of {seconds:.2f} s")

    def fault(self, description: str) -> None:
        """Record a violated guarantee, which fails the test at its end, and log it immediately."""
        self.faults.append(description)
        failures.write("fault", description)

    def expect_none(self, kind: str, found: list[Any]) -> None:
        if found:
            self.fault(f"{kind}: {found}")

    def judge(self, connection: psycopg.Connection[Any]) -> None:
        """Compare the rows in the database with the outcomes reported to the callers."""
        found = Counter[str]()
        altered: list[str] = []
        for token, rows, equal in connection.execute(_FOUND):
            found[token] += rows
            if not equal:
                altered.append(token)
        wrong = self.wrong = {
            "altered": altered,
            "of nobody": [token for token in found if token not in self.told],
            **{kind: [] for kind in ("lost", "doubled", "torn", "refused, but there")},
        }
        for token, (outcome, rows) in self.told.items():
            if found[token] > rows:
                wrong["doubled"].append(token)
            elif 0 < found[token] < rows:
                wrong["torn"].append(token)
            elif outcome == "acknowledged" and not found[token]:
                wrong["lost"].append(token)
            elif outcome == "no" and found[token]:
                wrong["refused, but there"].append(token)
        self._judge_direct_calls(connection, found)
        self._judge_commands(connection, found)
        self.count_batched(connection)

    def _judge_direct_calls(self, connection: psycopg.Connection[Any], found: Counter[str]) -> None:
        """Check that each direct write and each delivery took effect once."""
        versions = dict(connection.execute("SELECT key, version FROM mesh_state").fetchall())
        effects = Counter(token for (token,) in connection.execute(_EFFECTS))
        queued = Counter(token for (token,) in connection.execute("SELECT message_id FROM mesh_deliveries"))
        sent = [token for token, (_, kind) in self.direct.items() if kind == "send"]
        self.wrong |= {
            "rewritten": [token for token, version in self.versions.items() if versions.get(token, version) != version],
            "same version": [str(version) for version, count in Counter(self.hot_versions).items() if count > 1],
            "claimed twice": [token for (token, _), count in Counter(self.claims).items() if count > 1],
            "undelivered": [token for token in sent if self.told[token][0] == "acknowledged" and not effects[token]],
            "delivered twice": [token for token, count in effects.items() if count + queued[token] > 1],
            "partly sent": [token for token in sent if bool(found[token]) != bool(effects[token] + queued[token])],
        }

    def _judge_commands(self, connection: psycopg.Connection[Any], found: Counter[str]) -> None:
        """Check that each command was acknowledged once, in the order of its key, and with its caller's result."""
        rows = connection.execute(_OUTCOMES).fetchall()
        stored = {id_: (token, result) for id_, token, result, _, _ in rows}
        settled = {id_: moment for id_, _, _, moment, _ in rows}
        queued = {id_ for (id_,) in connection.execute("SELECT message_id FROM mesh_deliveries")}
        commands = [token for token, (_, kind) in self.direct.items() if kind == "command" and found[token]]
        succeeded = [ack for ack in self.acknowledgments if ack.outcome == "acknowledged"]

        def matches(ack: Acknowledgment) -> bool:
            return stored.get(ack.message_id) == (None if ack.result is None else (ack.token, ack.result))

        explained = {ack.message_id for ack in self.acknowledgments if ack.outcome != "no" and matches(ack)}
        self.wrong |= {
            "acknowledged twice": [id_ for id_, n in Counter(ack.message_id for ack in succeeded).items() if n > 1],
            "wrong result": [ack.message_id for ack in succeeded if not matches(ack)],
            "never settled": [id_ for id_ in commands if id_ in queued],
            "settled by nobody": [id_ for id_ in commands if id_ not in queued and id_ not in explained],
            "out of order": [
                id_
                for id_, earlier in self.predecessors.items()
                if id_ in settled and earlier in settled and settled[id_] < settled[earlier]
            ],
        }

    def count_batched(self, connection: psycopg.Connection[Any]) -> None:
        """Count the writes that have shared a transaction so far. The workers may still be running."""
        self.batched.clear()
        for (tokens,) in connection.execute(_TRANSACTIONS):
            self.batched.update(self.direct[token] for token in tokens if token in self.direct)
        batched = {id_ for id_, *_, is_batched in connection.execute(_OUTCOMES) if is_batched}
        succeeded = [ack for ack in self.acknowledgments.copy() if ack.outcome == "acknowledged"]
        self.batched.update((ack.side, "ack") for ack in succeeded if ack.message_id in batched and ack.side != "drain")

    def figures(self, seconds: float) -> str:
        outcomes = Counter(outcome for outcome, _ in self.told.values())
        found = {kind: len(tokens) for kind, tokens in self.wrong.items()}
        succeeded = Counter[str]()
        for (side, kind, _), count in self.succeeded.items():
            succeeded[f"{side} {kind}"] += count
        lines = {
            "seconds": f"{seconds:.0f}",
            "calls measured": f"{self.calls}",
            "transactions": _listed(outcomes),
            "successful direct calls": _listed(succeeded),
            "batched writes": _listed({" ".join(name): count for name, count in self.batched.items()}),
            "errors": _listed(self.errors),
            "disturbances": _listed(self.disturbances),
            "found": _listed(found),
            "slowest beyond its limit": ", ".join(
                f"{kind} {over:+.2f} s" for kind, over in sorted(self.slowest.items())
            ),
            "woken late": ", ".join(f"{side} {late.worst:.2f} s" for side, late in self.starvation.items()),
        }
        return "\n".join(f"{name}: {line}" for name, line in lines.items())


def _listed(counts: Any) -> str:
    return f"{sum(counts.values())} ({', '.join(f'{name} {number}' for name, number in sorted(counts.items()))})"
