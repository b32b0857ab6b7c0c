"""A PySyncObj journal that stores the Raft log in PostgreSQL and serves every read from the database.

PySyncObj (github.com/bakwc/PySyncObj) replicates Python objects. It freely rewrites its log when it loads a dump, so
the journal does not set the log's commit index. The commit index is stored in `uow.state` instead.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any

import pysyncobj.syncobj
from pysyncobj.journal import Journal, MemoryJournal

from mesh_storage import MeshStorage, UnitOfWork
from mesh_storage.sync.repositories import ConsensusLogRepository

type Record = tuple[bytes, int, int]
"""A journal record: the command, its index and its term."""
LAST = 2**63 - 1


def keep_journals(storage: MeshStorage) -> None:
    """Make every new `SyncObj` with a `journalFile` store its journal in this database, under that name."""
    pysyncobj.syncobj.createJournal = lambda name=None: PostgresJournal(storage, name) if name else MemoryJournal()


class PostgresJournal(Journal):  # type: ignore[misc]  # PySyncObj has no types
    """The journal of one server, stored as the log of a Raft group."""

    def __init__(self, storage: MeshStorage, name: str) -> None:
        self._storage = storage
        self._name = name

    def add(self, command: bytes, index: int, term: int) -> None:
        self._write(lambda uow: self._log(uow).append(term, index, bytes(command)))

    def clear(self) -> None:
        self._write(lambda uow: self._log(uow).delete_range(1, LAST))

    def deleteEntriesFrom(self, place: int) -> None:  # noqa: N802 - PySyncObj defines these method names
        self._write(lambda uow: self._log(uow).delete_range(self._log(uow).first_index() + place, LAST))

    def deleteEntriesTo(self, place: int) -> None:  # noqa: N802
        self._write(lambda uow: self._log(uow).delete_range(1, self._log(uow).first_index() + place - 1))

    def __len__(self) -> int:
        first, last = self._ends()
        return last - first + 1 if last else 0

    def __getitem__(self, place: int | slice) -> Any:
        first, last = self._ends()
        indexes = range(first, last + 1) if last else range(0)
        if isinstance(place, int):
            return LazyRecord(self, indexes[place])
        wanted = indexes[place]
        if len(wanted) == 1:  # PySyncObj usually needs only the term of a single record.
            return [LazyRecord(self, wanted[0])]
        return self.records(wanted[0], wanted[-1]) if wanted else []

    def records(self, start: int, end: int) -> list[Record]:
        """Return the records from index `start` to index `end`, inclusive."""
        found = self._read(lambda uow: self._log(uow).range(start, end))
        return [(entry.entry, entry.index, entry.term) for entry in found]

    def term(self, index: int) -> int:
        """Return the term at an index, without reading the command."""
        return self._read(lambda uow: self._log(uow).term(index))

    def setCurrentTerm(self, term: int, candidate: str | None) -> None:  # noqa: N802
        def change(uow: UnitOfWork) -> None:
            log = self._log(uow)
            if candidate is not None:
                log.vote(term, candidate)
            else:
                state = log.hard_state()
                log.append_entries(term, state.last_index, state.last_term, [])

        self._write(change)

    def getCurrentTerm(self) -> int:  # noqa: N802
        return self._read(lambda uow: self._log(uow).hard_state().term)

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        return self._read(lambda uow: self._log(uow).hard_state().vote)

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802
        self._write(lambda uow: uow.state.put(f"commit index of {self._name}", b"%d" % index))

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        found = self._read(lambda uow: uow.state.find(f"commit index of {self._name}"))
        return 1 if found is None else int(found.value)

    def _destroy(self) -> None:
        """Leave the storage open, because other journals share it."""

    def _ends(self) -> tuple[int, int]:
        state = self._read(lambda uow: self._log(uow).hard_state())
        return (0, 0) if state.last_index == state.snapshot_index else (state.first_index, state.last_index)

    def _log(self, uow: UnitOfWork) -> ConsensusLogRepository:
        return uow.consensus_log.group(self._name)

    def _read[T](self, work: Callable[[UnitOfWork], T]) -> T:
        with self._storage.unit_of_work(read_only=True) as uow:
            return work(uow)

    def _write(self, work: Callable[[UnitOfWork], object]) -> None:
        self._storage.run(work)


class LazyRecord(Sequence[Any]):
    """A record that loads its command on first access, because PySyncObj usually needs only the index and term."""

    def __init__(self, journal: PostgresJournal, index: int) -> None:
        self._journal = journal
        self._index = index

    @cached_property
    def _record(self) -> Record:
        return self._journal.records(self._index, self._index)[0]

    @cached_property
    def _term(self) -> int:
        return self._journal.term(self._index)

    def __len__(self) -> int:
        return 3

    def __getitem__(self, place: Any) -> Any:
        if place == 1:
            return self._index
        return self._term if place == 2 else self._record[place]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._record)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and self._record == tuple(other)

    def __hash__(self) -> int:
        return hash(self._index)

    def __reduce__(self) -> tuple[type[tuple[Any, ...]], tuple[Record]]:
        """Pickle the record as a plain tuple, which is the form that other servers expect."""
        return tuple, (self._record,)
