"""What a Raft server persists: its hard state, its latest snapshot, and log entries as validated column arrays."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from types import NoneType
from typing import Any, NamedTuple

from mesh_storage._adapters.sqlalchemy import STATE
from mesh_storage._mapping import validation
from mesh_storage._mapping.table_sql import values_of, written
from mesh_storage._postgres import jsonb
from mesh_storage._postgres.row_sizes import split_rows
from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.models import JSON, LogEntry

_CHECK_TERM = validation.integer_check("LogEntry.term", 0)
_CHECK_INDEX = validation.integer_check("LogEntry.index", 1)


@dataclass(frozen=True, slots=True)
class HardState:
    """The hard state of a Raft group and the bounds of its log. For a new group, every field is 0 or None."""

    term: int
    """The latest term that the server has seen. It is never lower than the term of the last log entry."""
    vote: str | None
    """The candidate that has this term's vote, or None."""
    commit_index: int
    """The highest index known to be committed."""
    snapshot_index: int
    """The index just before the first log entry. Entries up to this index were compacted or deleted."""
    snapshot_term: int
    """The term at `snapshot_index`, or 0 if that is unknown."""
    first_index: int
    """The index `snapshot_index + 1`, even for an empty log, or 0 if the log has never had an entry."""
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
    """The serialized state."""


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


class NewEntries(NamedTuple):
    """Log entries with consecutive indexes and non-decreasing terms, stored as one list per column."""

    first_index: int
    terms: list[int]
    texts: list[str]
    """The JSON text of each entry, or `null` for a binary entry."""
    data: list[bytes | None]
    """The bytes of each binary entry. The list is empty if there are no binary entries."""

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.terms) - 1

    def parameters(self) -> dict[str, Any]:
        """Return the parameters for a statement that appends these entries."""
        return {
            "previous_index": self.first_index - 1,
            "terms": self.terms,
            "texts": self.texts,
            "data": self.data,
            "new_last_index": self.last_index,
            "new_last_term": self.terms[-1] if self.terms else 0,
        }

    def after(self, index: int) -> NewEntries:
        """Return the entries whose index is greater than `index`."""
        skipped = max(0, index + 1 - self.first_index)
        return NewEntries(self.first_index + skipped, self.terms[skipped:], self.texts[skipped:], self.data[skipped:])

    def split(self) -> list[NewEntries]:
        """Return the entries in parts that each fit in a statement."""
        return [
            NewEntries(self.first_index + part.start, self.terms[part], self.texts[part], self.data[part])
            for part in split_rows([self.texts, self.data])
        ]

    def is_at(self, stored: LogEntry) -> bool:
        """Return whether a stored entry has the same term and value as the new entry at the same index."""
        offset = stored.index - self.first_index
        if stored.term != self.terms[offset]:
            return False
        data = self.data[offset] if self.data else None
        if data is not None or isinstance(stored.entry, bytes):
            return bool(stored.entry == data)
        return jsonb.same(stored.entry, jsonb.loads(self.texts[offset]))


def encode_entry(term: int, index: int, entry: JSON) -> tuple[NewEntries, JSON]:
    """Validate and encode a single entry. Also return its value as it will be read back from the database."""
    _CHECK_TERM.one(term)
    _CHECK_INDEX.one(index)
    texts, data, stored = _values([entry])
    return NewEntries(index, [term], texts, data), stored[0]


def encode_entries(entries: list[LogEntry | tuple[int, int, JSON]], after: int | None = None) -> NewEntries | None:
    """Validate and encode entries, or return None if there are none. The first entry must follow the index `after`.

    Raises:
        ConflictError: The indexes are not consecutive, or a term is lower than the preceding term.
        InvalidInputError: An entry cannot be stored. The error names the invalid field.
    """
    if not entries:
        return None
    terms, indexes, values = _columns(entries)
    _CHECK_INDEX.column(indexes)
    _CHECK_TERM.column(terms, indexes)
    texts, data, _ = _values(values, indexes)
    if indexes != list(range(indexes[0], indexes[0] + len(indexes))) or terms != sorted(terms):
        _check_order(terms, indexes)
    if after is not None and indexes[0] != after + 1:
        raise ConflictError(f"index {indexes[0]} does not follow index {after}")
    return NewEntries(indexes[0], terms, texts, data)


def _values(values: list[Any], indexes: Sequence[int] = ()) -> tuple[list[str], list[bytes | None], list[Any]]:
    """Return three lists for the given values: their JSON text, their bytes, and the values as they are read back."""
    if bytes not in map(type, values):
        texts, stored = written(values, "LogEntry.entry", indexes)
        return texts, [], stored
    data = [validation.content("LogEntry.entry", value) if type(value) is bytes else None for value in values]
    texts, decoded = written([None if type(value) is bytes else value for value in values], "LogEntry.entry", indexes)
    stored = [document if content is None else content for document, content in zip(decoded, data, strict=True)]
    return texts, data, stored


def _columns(entries: list[Any]) -> Iterable[list[Any]]:
    """Return the terms, indexes and values of entries, using a fast path if all are `LogEntry` objects with JSON."""
    if set(map(type, entries)) == {LogEntry}:
        attributes: list[Any] = list(map(vars, entries))
        if NoneType not in map(type, values := values_of("entry", attributes)):
            return values_of("term", attributes), values_of("index", attributes), values
    return map(list, zip(*map(_parts, entries), strict=True))


def _parts(entry: LogEntry | tuple[int, int, JSON]) -> tuple[Any, Any, JSON]:
    if isinstance(entry, LogEntry):
        # Read `__dict__` directly, which is five times as fast as SQLAlchemy's attribute access.
        attributes = vars(entry)
        value = attributes.get("entry")
        return attributes.get("term"), attributes.get("index"), _load_content(entry) if value is None else value
    if isinstance(entry, (tuple, list)) and len(entry) == 3:  # noqa: PLR2004 - term, index, entry (JSON gives lists)
        term, index, value = entry
        return term, index, value
    raise InvalidInputError(
        f"each entry must be a LogEntry or (term, index, entry), not {_form(entry)}", field="entries"
    )


def _load_content(entry: LogEntry) -> Any:
    """Return the content of an entry that shows none. The ORM has a binary payload in `data`, and may defer columns."""
    attributes = vars(entry)
    state = attributes.get(STATE)
    if state is not None and state.persistent:
        return entry.data if entry.entry is None else entry.entry
    is_complete = attributes.get("data") is not None or attributes.keys() >= {"entry", "data"}
    if state is not None and state.detached and not is_complete:
        raise InvalidInputError(
            f"{entry!r} was read without `entry` or `data`, so it would be appended as null; read it with "
            "consensus_log, or load both columns",
            field="entries",
        )
    return attributes.get("data")


def _form(entry: Any) -> str:
    name = type(entry).__name__
    return f"a {name} of {len(entry)}" if name in ("tuple", "list") else name


def _check_order(terms: list[int], indexes: list[int]) -> None:
    for (term, index), (next_term, next_index) in pairwise(zip(terms, indexes, strict=True)):
        if next_index != index + 1:
            raise ConflictError(f"index {next_index} does not follow index {index}")
        if next_term < term:
            raise ConflictError(f"term {next_term} at index {next_index} is lower than the preceding term {term}")
