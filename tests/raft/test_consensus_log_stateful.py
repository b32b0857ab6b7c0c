"""Compare the consensus log with a Python list under random sequences of operations."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from sqlalchemy import text

from mesh_storage import ConflictError, InvalidInputError, MeshStorage, UnitOfWork
from tests.support.helpers import LAST, undone
from tests.support.state_machines import run_state_machine_as_test

RUNS = settings(max_examples=25, stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck))

steps = st.sampled_from([1] * 10 + [2, 0])
rises = st.sampled_from([0] * 6 + [1, -1])
type Entries = list[tuple[int, int, Any]]


def stored(uow: UnitOfWork) -> Entries:
    return [(entry.term, entry.index, entry.entry) for entry in uow.consensus_log.range(1, LAST)]


class Log(RuleBasedStateMachine):
    """A state machine that models the uncommitted and the committed log as lists of (term, index, entry)."""

    def __init__(self, storage: MeshStorage) -> None:
        super().__init__()
        storage.run(lambda uow: uow.session.execute(text("DELETE FROM mesh_consensus_log")))
        self.stack = ExitStack()
        self.uow = self.stack.enter_context(storage.unit_of_work())
        self.other = self.stack.enter_context(storage.unit_of_work(read_only=True))
        self.model: Entries = []
        self.committed: Entries = []

    def teardown(self) -> None:
        self.stack.close()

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
            self.uow.consensus_log.delete_range(1, LAST)
            self.uow.consensus_log.append(1, 1, "undone")

    @invariant()
    def this_unit_of_work_sees_what_it_did(self) -> None:
        assert stored(self.uow) == self.model

    @invariant()
    def others_see_what_was_committed(self) -> None:
        assert stored(self.other) == self.committed

    def appended(self, given: Entries) -> Entries | None:
        """Return the log with the given entries appended, or None if that would violate Raft's rules."""
        log = list(self.model)
        for place, (term, index, entry) in enumerate(given):
            if index != given[0][1] + place:
                return None
            if log and log[0][1] <= index <= log[-1][1]:
                if log[index - log[0][1]] != (term, index, entry):
                    return None
            elif not log or (index == log[-1][1] + 1 and term >= log[-1][0]):
                log.append((term, index, entry))
            else:
                return None
        return log

    def check(self, given: Entries, append: Callable[[], object]) -> None:
        expected = self.appended(given)
        if expected is None:
            with pytest.raises(ConflictError):
                append()
        else:
            append()
            self.model = expected

    @rule(ahead=st.integers(-3, 3), rise=st.integers(-1, 2), entry=st.integers(0, 2))
    def append(self, ahead: int, rise: int, entry: int) -> None:
        last_term, last_index = self.model[-1][:2] if self.model else (1, 9)
        term, index = max(0, last_term + rise), max(1, last_index + ahead)
        self.check([(term, index, entry)], lambda: self.uow.consensus_log.append(term, index, entry))

    @rule(ahead=st.integers(-4, 2), parts=st.lists(st.tuples(steps, rises), max_size=5))
    def append_many(self, ahead: int, parts: list[tuple[int, int]]) -> None:
        last_term, last_index = self.model[-1][:2] if self.model else (1, 9)
        there = {index: (term, index, entry) for term, index, entry in self.model}
        index, given = max(1, last_index + ahead), []
        for step, rise in parts:
            given.append(there.get(index, (max(0, last_term + rise), index, 0)))
            index += step
        self.check(given, lambda: self.uow.consensus_log.append_many(given))

    @rule(start=st.integers(-3, 4), length=st.integers(-1, 6), suffix=st.booleans())
    def delete_range(self, start: int, length: int, suffix: bool) -> None:
        first, last = (self.model[0][1], self.model[-1][1]) if self.model else (0, 0)
        start += last if suffix else first
        end = start + length - 1
        left = [entry for entry in self.model if not start <= entry[1] <= end]
        if first < start <= end < last:
            with pytest.raises(InvalidInputError):
                self.uow.consensus_log.delete_range(start, end)
        else:
            assert self.uow.consensus_log.delete_range(start, end) == len(self.model) - len(left)
            self.model = left

    @rule(start=st.integers(-1, 15), end=st.integers(0, 15) | st.just(LAST))
    def read_a_range(self, start: int, end: int) -> None:
        found = [entry.index for entry in self.uow.consensus_log.range(start, end)]
        assert found == [index for _, index, _ in self.model if start <= index <= end]

    @rule()
    def delete_everything(self) -> None:
        assert self.uow.consensus_log.delete_range(1, LAST) == len(self.model)
        self.model = []

    @rule(index=st.integers(1, 15))
    def find(self, index: int) -> None:
        found = self.uow.consensus_log.find(index)
        there = [] if found is None else [(found.term, found.index, found.entry)]
        assert there == [entry for entry in self.model if entry[1] == index]

    @invariant()
    def the_ends_are_those_of_the_list(self) -> None:
        log = self.uow.consensus_log
        first, last = (self.model[0], self.model[-1]) if self.model else ((0, 0, None), (0, 0, None))
        assert (log.first_index(), log.last_index(), log.last_term()) == (first[1], last[1], last[0])
        assert log.count() == len(self.model)


@pytest.mark.heavy
def test_consensus_log_matches_list_model_under_random_operations(shared: MeshStorage) -> None:
    run_state_machine_as_test(lambda: Log(shared), settings=RUNS)  # type: ignore[no-untyped-call]
