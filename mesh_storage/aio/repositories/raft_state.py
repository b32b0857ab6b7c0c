"""What a Raft server keeps beside its log: hard state, snapshot, and the boundary of what was compacted.

A call that changes it locks the row of its group, looks, decides, and writes. Others wait, and then decide by what is
there.
"""

from __future__ import annotations

from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.aio.repositories.base import AsyncRepository
from mesh_storage.errors import ConflictError, MeshStorageError, NotFoundError
from mesh_storage.models import LogEntry
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.raft import sql as raft_sql
from mesh_storage.raft.types import HardState, Snapshot, StoredState, broken
from mesh_storage.tables import validation
from mesh_storage.tables.sql import Aggregate

_NAME_LENGTH = 255
_BROKEN = 1000
_SWEPT = 10_000
"""Compacted entries that a call deletes at most; `maintain` deletes those that are left."""


class AsyncRaftStateRepository(AsyncRepository[LogEntry]):
    """The hard state of a Raft group, its snapshot, and the boundary of its log."""

    _aggregate = Aggregate(LogEntry)

    def __init__(self, transaction: AsyncTransaction, group: str = "") -> None:
        super().__init__(transaction)
        self._group = validation.text("group", group, _NAME_LENGTH, empty=True)
        self._log = raft_sql.GROUPS if group else raft_sql.SEED

    async def hard_state(self) -> HardState:
        """Return the hard state and the ends of the log, without reading an entry."""
        return (await self._state()).public()

    async def vote(self, term: int, candidate: str) -> None:
        """Vote for a candidate (1 to 255 characters) in a term; the same vote again changes nothing.

        Term and vote are durable once the unit of work is committed: answer the candidate only then.

        Raises:
            ConflictError: The term is over, or another candidate got the vote in it.
        """
        validation.integer("term", term, 0)
        validation.text("candidate", candidate, _NAME_LENGTH)
        state = await self._lock()
        if term < state.term:
            raise ConflictError(f"term {term} is over: the group is in term {state.term}")
        if term == state.term and state.vote not in (None, candidate):
            raise ConflictError(f"another candidate got the vote in term {term}")
        await self._save(state, state._replace(term=term, vote=candidate))

    async def advance_commit(self, index: int) -> None:
        """Note that the entries up to an index are committed; a lower one than the commit index changes nothing.

        Raises:
            ConflictError: The log ends before this index.
        """
        validation.integer("index", index, 0)
        state = await self._lock()
        if index > state.last_index:
            raise ConflictError(f"index {index} is beyond the end of the log, {state.last_index}")
        await self._save(state, state._replace(commit_index=max(index, state.commit_index)))

    async def term(self, index: int) -> int:
        """Return the term of an entry, or of `snapshot_index`, without reading an entry.

        Raises:
            NotFoundError: The log has no entry at this index, or no longer.
        """
        row = await self._fetch_row(self._log.term, index=validation.integer("index", index))
        if row is not None:
            return int(row[0])
        state = await self._state()
        if index != state.snapshot_index or state.snapshot_term is None:
            raise NotFoundError(self._aggregate.name, index)
        return state.snapshot_term

    async def compact(self, index: int) -> None:
        """Take the entries up to an index, inclusive, out of the log; nothing changes if they are out already.

        Nobody sees them from the commit on. A call deletes up to 10,000 of them, and `maintain` those that are left;
        appends do not wait for it.

        Raises:
            ConflictError: The entry at this index is not committed.
        """
        validation.integer("index", index, 0)
        state = await self._state()
        if index > state.commit_index:
            raise ConflictError(f"entry {index} is not committed: the commit index is {state.commit_index}")
        end = max(index, state.snapshot_index)
        await self._execute(self._log.sweep, end=end - 1, limit=_SWEPT)
        await self._begin_after(index)

    async def snapshot(self) -> Snapshot | None:
        """Return the latest snapshot, or None."""
        row = await self._fetch_row(raft_sql.SNAPSHOT)
        return None if row is None else Snapshot(*row)

    async def install_snapshot(self, index: int, term: int, data: bytes) -> None:
        """Store a snapshot of up to 256 MiB, and take the entries that are in it out of the log.

        It may be the group's own or that of a leader. Entries behind `index` stay if the log has the entry at `index`
        with this term; otherwise they go as well (Raft, section 7).

        Raises:
            ConflictError: It is older than `snapshot_index`, or the log has a committed entry of another term there.
        """
        validation.integer("index", index, 1)
        validation.integer("term", term, 0)
        validation.content("data", data)
        state = await self._lock()
        if index < state.snapshot_index:
            raise ConflictError(f"the snapshot of index {index} is older than that of index {state.snapshot_index}")
        stored_term = await self._term(index, state)
        if index <= state.commit_index and stored_term not in (None, term):
            raise ConflictError(f"the committed entry {index} is of term {stored_term}, not {term}")
        changed = state._replace(commit_index=max(index, state.commit_index), snapshot_index=index, snapshot_term=term)
        if stored_term != term:
            if state.last_index > index:
                await self._execute(self._log.delete, start=index + 1, end=state.last_index)
            changed = changed._replace(last_index=index, last_term=term)
        if term > state.term:
            changed = changed._replace(term=term, vote=None)
        await self._save(state, changed)
        await self._execute(raft_sql.KEEP_SNAPSHOT, index=index, term=term, snapshot=data)
        await self._execute(self._log.sweep, end=index, limit=_SWEPT)

    async def verify(self) -> list[str]:
        """Return each broken invariant of the log by name and index, up to 1,000; none for a sound log.

        It reads the index and term of every entry, a million in about a second.
        """
        faults = await self._transaction.fetch_all(self._log.verify, {"group": self._group, "limit": _BROKEN})
        return [broken(*row) for row in faults]

    async def _state(self) -> StoredState:
        row = await self._fetch_row(self._log.state)
        assert row is not None, "the statement always returns one row"
        return StoredState(*row)

    async def _lock(self) -> StoredState:
        """Keep other writers of the group out until the unit of work ends, and return its state, which its row has."""
        if await self._fetch_row(raft_sql.LOCK) is None:
            await self._execute(raft_sql.CREATE)
            if await self._fetch_row(raft_sql.LOCK) is None:  # nor did another create it
                raise MeshStorageError(
                    f"the term and vote of group {self._group!r} are lost: let a new server take the place of this one"
                )
        state = await self._state()
        return await self._save(state, state._replace(is_known=True))

    async def _save(self, state: StoredState, changed: StoredState) -> StoredState:
        """Write a locked state if it has changed, and return it."""
        if changed == state:
            return state
        await self._execute(raft_sql.SAVE, **changed._asdict())
        return changed._replace(version=changed.version + 1)

    async def _begin_after(self, index: int) -> None:
        """Let the log begin after an index, whose entry is still there."""
        state = await self._lock()
        if state.snapshot_index < index <= state.last_index:
            term = await self._term(index, state)
            await self._save(state, state._replace(snapshot_index=index, snapshot_term=term))

    async def _term(self, index: int, state: StoredState) -> int | None:
        """Return the term of an entry or of the boundary; None if there is none, or it is unknown."""
        if index == state.last_index:
            return state.last_term
        if index <= state.snapshot_index:
            return state.snapshot_term if index == state.snapshot_index else None
        row = await self._fetch_row(self._log.term, index=index)
        return None if row is None else int(row[0])

    async def _fetch_row(self, statement: Statement, **parameters: object) -> Row | None:
        return await self._transaction.fetch_one(statement, {"group": self._group, **parameters})

    async def _execute(self, statement: Statement, **parameters: object) -> int:
        return await self._transaction.execute(statement, {"group": self._group, **parameters})
