"""Compare the Raft store with an in-memory Raft server under random sequences of operations."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from mesh_storage import CompactedError, ConflictError, MeshStorage, NotFoundError, Snapshot
from tests.support.helpers import LAST, undone
from tests.support.state_machines import run_state_machine_as_test

RUNS = settings(max_examples=20, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck))
near = st.integers(-3, 3)


@dataclass
class Server:
    """An in-memory model of a Raft server's state, with a list as its log."""

    term: int = 0
    vote: str | None = None
    commit: int = 0
    boundary: tuple[int, int] = (0, 0)
    """The index and term of the entry that precedes the log."""
    log: list[tuple[int, Any]] = field(default_factory=list)
    """The log, as (term, entry) pairs."""
    snapshot: Snapshot | None = None

    def copy(self) -> Server:
        return Server(self.term, self.vote, self.commit, self.boundary, self.log.copy(), self.snapshot)

    @property
    def last(self) -> int:
        return self.boundary[0] + len(self.log)

    def term_at(self, index: int) -> int | None:
        if index == self.boundary[0]:
            return self.boundary[1]
        return self.log[index - self.boundary[0] - 1][0] if self.boundary[0] < index <= self.last else None

    def keep_up(self, term: int) -> None:
        if term > self.term:
            self.term, self.vote = term, None

    def follow(self, term: int, previous: tuple[int, int], entries: list[tuple[int, Any]], commit: int) -> bool:
        """Handle AppendEntries as in figure 2 of the Raft paper; return False if the message is rejected."""
        index, previous_term = previous
        if term < self.term or (index >= self.boundary[0] and self.term_at(index) != previous_term):
            return False
        for place, entry in enumerate(entries, index + 1):
            if place < self.boundary[0] and entry[0] > self.boundary[1]:  # Terms never decrease along a log.
                return False
            if place >= self.boundary[0] and self.term_at(place) != entry[0]:
                if place <= max(self.commit, self.boundary[0]):
                    return False
                self.log = self.log[: place - self.boundary[0] - 1] + entries[place - index - 1 :]
                break
        self.keep_up(term)
        self.commit = max(self.commit, min(commit, index + len(entries)))
        return True


class Store(RuleBasedStateMachine):
    """A state machine that runs follower, leader and operator steps on one group and leaves another untouched."""

    def __init__(self, storage: MeshStorage, name: str) -> None:
        super().__init__()
        for statement in ("log", "entries", "state", "groups"):
            storage.run(lambda uow, table=statement: uow.session.connection().exec_driver_sql(
                f"DELETE FROM mesh_consensus_{table}"
            ))  # fmt: skip
        storage.run(lambda uow: uow.consensus_log.group("untouched").append_entries(1, 0, 0, [(1, 1, "x")], 1))
        self.stack = ExitStack()
        self.uow = self.stack.enter_context(storage.unit_of_work())
        self.group = self.uow.consensus_log.group(name)
        self.model, self.committed = Server(), Server()

    def teardown(self) -> None:
        with self.stack:
            assert self.uow.consensus_log.group("untouched").count() == 1

    def attempt(self, allowed: bool, call: Callable[[], object]) -> None:
        if allowed:
            call()
        else:
            with pytest.raises(ConflictError):
                call()

    @rule()
    def commit(self) -> None:
        self.uow.commit()
        self.committed = self.model.copy()

    @rule()
    def roll_back(self) -> None:
        self.uow.rollback()
        self.model = self.committed.copy()

    @rule()
    def undo_a_savepoint(self) -> None:
        with undone(self.uow):
            self.group.append_entries(
                self.model.term + 1, self.model.last, self.model.term_at(self.model.last) or 0, []
            )

    @rule(
        later=st.integers(-1, 2), back=st.integers(-1, 5), other=st.booleans(),
        sent=st.tuples(st.integers(0, 4), st.lists(st.integers(0, 1), max_size=4)), commit=near,
    )  # fmt: skip
    def follow(self, later: int, back: int, other: bool, sent: tuple[int, list[int]], commit: int) -> None:
        """Receive a message that repeats some existing entries and then adds new entries."""
        same, rises = sent
        model = self.model
        index = max(0, model.last - back)
        previous_term = (model.term_at(index) or 0) + other
        term, entries = max(0, model.term + later), []
        for place in range(index + 1, min(index + same, model.last) + 1):
            known = model.term_at(place) if place > model.boundary[0] else previous_term
            entries.append((known, place))
        latest = entries[-1][0] if entries else previous_term
        for place, rise in enumerate(rises, index + len(entries) + 1):
            latest = min(term, latest + rise) if latest <= term else latest
            entries.append((latest, place))
        message = [(of, place, place) for of, place in entries]
        valid = previous_term <= min((of for of, _ in entries), default=previous_term) and all(
            of <= term for of, _ in entries
        )
        reached = max(0, index + commit)
        allowed = valid and model.follow(term, (index, previous_term), entries, reached)
        self.attempt(allowed, lambda: self.group.append_entries(term, index, previous_term, message, reached))

    @rule(later=st.integers(-1, 2), candidate=st.sampled_from("ab"))
    def vote(self, later: int, candidate: str) -> None:
        term = max(0, self.model.term + later)
        allowed = term > self.model.term or (term == self.model.term and self.model.vote in (None, candidate))
        self.attempt(allowed, lambda: self.group.vote(term, candidate))
        if allowed:
            self.model.term, self.model.vote = term, candidate

    @rule(ahead=near)
    def advance_commit(self, ahead: int) -> None:
        index = max(0, self.model.commit + ahead)
        allowed = index <= self.model.last
        self.attempt(allowed, lambda: self.group.advance_commit(index))
        self.model.commit = max(self.model.commit, index) if allowed else self.model.commit

    @rule(back=near)
    def compact(self, back: int) -> None:
        index = max(0, self.model.commit - back)
        allowed = index <= self.model.commit
        self.attempt(allowed, lambda: self.group.compact(index))
        if allowed and index > self.model.boundary[0]:
            term = self.model.term_at(index) or 0
            self.model.log = self.model.log[index - self.model.boundary[0] :]
            self.model.boundary = (index, term)

    @rule(ahead=st.integers(-4, 4), other=st.booleans())
    def install_snapshot(self, ahead: int, other: bool) -> None:
        model = self.model
        index = max(1, model.last + ahead)
        there = model.term_at(index)
        term = (model.term if there is None else there) + other
        allowed = index >= model.boundary[0] and not (index <= model.commit and there != term)
        self.attempt(allowed, lambda: self.group.install_snapshot(index, term, b"%d" % index))
        if allowed:
            model.log = model.log[index - model.boundary[0] :] if there == term else []
            model.boundary, model.commit = (index, term), max(index, model.commit)
            model.snapshot = Snapshot(index, term, b"%d" % index)
            model.keep_up(term)

    @rule(rise=st.integers(0, 1))
    def append_as_a_leader(self, rise: int) -> None:
        index = self.model.last + 1
        if not self.model.commit and not self.model.log:
            # An empty log without a commit index may start at any index; test_consensus_log_stateful.py covers that
            # case.
            return
        term = (self.model.term_at(index - 1) or 0) + rise
        self.group.append(term, index, index)
        self.model.log.append((term, index))
        self.model.keep_up(term)

    @rule(back=st.integers(0, 4))
    def delete_the_end(self, back: int) -> None:
        start = self.model.last - back
        is_all_committed = start == self.model.boundary[0] + 1 and self.model.commit == self.model.last
        # Deleting a fully committed log would be a compaction.
        if self.model.log and start > self.model.boundary[0] and not is_all_committed:
            allowed = start > self.model.commit
            self.attempt(allowed, lambda: self.group.delete_range(start, LAST))
            if allowed:
                self.model.log = self.model.log[: start - self.model.boundary[0] - 1]

    @invariant()
    def the_store_has_what_the_model_has(self) -> None:
        model, state = self.model, self.group.hard_state()
        assert (state.vote, state.commit_index) == (model.vote, model.commit)
        assert (state.snapshot_index, state.snapshot_term) == model.boundary
        assert (state.term, state.last_index, state.last_term) == (model.term, model.last, model.term_at(model.last))
        assert state.first_index == (model.boundary[0] + 1 if model.last else 0)
        found = [(entry.term, entry.entry) for entry in self.group.range(1, LAST)]
        assert found == model.log
        if model.snapshot is not None and model.snapshot.index < model.boundary[0]:
            with pytest.raises(CompactedError):
                self.group.snapshot()
        else:
            assert self.group.snapshot() == model.snapshot
        assert self.group.verify() == []

    @rule(index=st.integers(0, 12))
    def read(self, index: int) -> None:
        expected = self.model.term_at(index)
        if expected is None:
            with pytest.raises(NotFoundError):
                self.group.term(index)
        else:
            assert self.group.term(index) == expected
        assert (self.group.find(index) is not None) == (self.model.boundary[0] < index <= self.model.last)


@pytest.mark.heavy
@pytest.mark.parametrize("name", ["", "group"])
@pytest.mark.guarantee(name="Raft")
def test_raft_store_matches_in_memory_model_under_random_operations(shared: MeshStorage, name: str) -> None:
    run_state_machine_as_test(lambda: Store(shared, name), settings=RUNS)  # type: ignore[no-untyped-call]
