"""What a Raft server keeps beside its log: the hard state and the latest snapshot."""

from dataclasses import dataclass
from typing import NamedTuple

from mesh_storage.pickle_compat import pickled_in


@pickled_in()
@dataclass(frozen=True, slots=True)
class HardState:
    """The hard state of a Raft group, and the ends of its log; zeros and None at first."""

    term: int
    """The latest term seen, at least that of the last entry."""
    vote: str | None
    """The candidate that got the vote in this term; None if nobody did."""
    commit_index: int
    """The highest index known to be committed."""
    snapshot_index: int
    """The last index before the log, whose entries were compacted or deleted."""
    snapshot_term: int
    """The term of that index; 0 if it is unknown, as where others deleted the entry."""
    first_index: int
    """The index after `snapshot_index`, also if no entry is there; 0 if there never was one."""
    last_index: int
    """The index of the last entry, or `snapshot_index` if there is none."""
    last_term: int
    """The term of that index."""


@pickled_in()
@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a state machine after it has applied all entries up to an index."""

    index: int
    """The index of the last entry that is in it."""
    term: int
    """The term of that entry."""
    data: bytes
    """The state, in bytes that only the state machine needs to understand."""


class StoredState(NamedTuple):
    """A hard state as its row has it."""

    version: int
    """Grows with every change of the state or the log; -1 if there is no row yet."""
    term: int
    vote: str | None
    commit_index: int
    snapshot_index: int
    snapshot_term: int | None
    """None if it is unknown."""
    last_index: int
    last_term: int
    is_known: bool = True
    """Whether the row has the ends of the log; others may have written since."""

    @property
    def is_empty(self) -> bool:
        return self.last_index == self.snapshot_index

    def public(self) -> HardState:
        """Return what callers get."""
        return HardState(
            term=self.term,
            vote=self.vote,
            commit_index=self.commit_index,
            snapshot_index=self.snapshot_index,
            snapshot_term=self.snapshot_term or 0,
            first_index=self.snapshot_index + 1 if self.last_index else 0,
            last_index=self.last_index,
            last_term=self.last_term,
        )


def broken(name: str, index: int, actual: int, expected: int) -> str:
    """Return in words what is wrong with a log."""
    return {
        "gap": f"gap: entry {index} follows index {actual}",
        "falling term": f"falling term: entry {index} is of term {actual}, the one before it of {expected}",
        "lost entry": f"lost entry: {index} to {expected} are committed, but the log ends at {actual}",
        "lost boundary": f"lost boundary: there is a snapshot of index {index}, but the log begins after {actual}",
        "lost state": "lost state: the term, vote and commit index are gone",
    }[name]
