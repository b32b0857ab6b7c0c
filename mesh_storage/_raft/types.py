"""The data that a Raft server persists in addition to its log: the hard state and the latest snapshot."""

from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True, slots=True)
class HardState:
    """The hard state of a Raft group and the bounds of its log. For a new group, every field is 0 or None."""

    term: int
    """The latest term that the server has seen. It is never lower than the term of the last log entry."""
    vote: str | None
    """The candidate that this server voted for in the current term, or None if it has not voted."""
    commit_index: int
    """The highest index known to be committed."""
    snapshot_index: int
    """The index just before the first log entry. Entries up to this index were compacted or deleted."""
    snapshot_term: int
    """The term of the entry at `snapshot_index`. The value is 0 if the term is unknown, for example because another
    application deleted the entry."""
    first_index: int
    """The index at which the log starts. The value is `snapshot_index + 1` even if the log is currently empty, or 0 if
    the log has never had an entry."""
    last_index: int
    """The index of the last entry, or `snapshot_index` if the log is empty."""
    last_term: int
    """The term of the entry at `last_index`."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a state machine after it has applied all entries up to an index."""

    index: int
    """The index of the last log entry that the snapshot includes."""
    term: int
    """The term of the last log entry that the snapshot includes."""
    data: bytes
    """The serialized state, in a format that only the state machine needs to understand."""


class StoredState(NamedTuple):
    """The hard state of a Raft group as it is stored in the state row."""

    version: int
    """Increases with every change to the state or the log. The value is -1 if the state row does not exist yet."""
    term: int
    vote: str | None
    commit_index: int
    snapshot_index: int
    snapshot_term: int | None
    """The term of the entry at `snapshot_index`, or None if the term is unknown."""
    last_index: int
    last_term: int
    is_known: bool = True
    """Whether the log bounds in the state row are up to date. Another application may have written to the log."""

    @property
    def is_empty(self) -> bool:
        return self.last_index == self.snapshot_index

    def public(self) -> HardState:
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
    """Return a readable description of a log inconsistency."""
    return {
        "gap": f"gap: entry {index} follows index {actual}",
        "falling term": f"falling term: entry {index} has term {actual}, but the preceding entry has term {expected}",
        "lost entry": f"lost entry: {index} to {expected} are committed, but the log ends at {actual}",
        "lost boundary": f"lost boundary: there is a snapshot of index {index}, but the log begins after {actual}",
        "lost state": "lost state: the term, vote and commit index are gone",
    }[name]
