"""The RPC handlers that respond to candidates and leaders.

Each handler commits its transaction before it responds, so its promises are durable. A process that is killed and
restarted resumes from the committed state.
"""

import asyncio
from contextlib import suppress
from typing import TypedDict

from mesh_storage import ConflictError
from mesh_storage.aio import AsyncMeshStorage
from raft.tickets import Tickets

type Entry = tuple[int, int, str | None]
"""A log entry: the term, the index, and the person requesting a ticket (None for a leader's initial no-op entry)."""


class Answer(TypedDict):
    """The response to a candidate or a leader."""

    term: int
    """The latest term that this server has seen."""
    done: bool
    """Whether the vote was granted or the entries were accepted. The response to a snapshot is always False, so that
    the leader sends the next entries immediately."""
    next_index: int
    """The index of the next entry that the leader should send."""


class Follower:
    """The follower side of a Raft server."""

    def __init__(self, storage: AsyncMeshStorage, tickets: Tickets) -> None:
        self._storage = storage
        self._tickets = tickets
        self.heard = 0.0
        """The event loop time at which this server last heard from a leader or granted a vote."""

    async def vote(self, term: int, candidate: str, last_term: int, last_index: int) -> Answer:
        """Vote for a candidate whose log is at least as up to date as this server's (Raft paper, section 5.4.1)."""
        async with self._storage.unit_of_work() as uow:
            log = uow.consensus_log
            granted = True
            try:
                await log.vote(term, candidate)
            except ConflictError:
                granted = False
            # `log.vote` has locked the log, so no other writer can change this state before the commit.
            state = await log.hard_state()
            if granted and (state.last_term, state.last_index) <= (last_term, last_index):
                await uow.commit()
                self.heard = asyncio.get_running_loop().time()
                return Answer(term=term, done=True, next_index=state.last_index + 1)
        with suppress(ConflictError):  # This server is already in a later term.
            async with self._storage.begin() as uow:
                # Adopt the candidate's later term even though the vote was denied (Raft paper, section 5.1).
                await uow.consensus_log.append_entries(term, 0, 0, [])
        return Answer(term=state.term, done=False, next_index=state.last_index + 1)

    async def append(
        self, term: int, previous_index: int, previous_term: int, entries: list[Entry], commit_index: int
    ) -> Answer:
        """Append a leader's entries if the log contains the previous entry (Raft paper, section 5.3)."""
        try:
            async with self._storage.begin() as uow:
                log = uow.consensus_log
                state = await log.append_entries(term, previous_index, previous_term, entries, commit_index)
            answer = Answer(term=term, done=True, next_index=previous_index + len(entries) + 1)
        except ConflictError:
            async with self._storage.unit_of_work(read_only=True) as uow:
                state = await uow.consensus_log.hard_state()
            # Committed entries are identical on all servers. The leader therefore never needs to resend an entry at or
            # before this server's commit index.
            next_index = max(state.commit_index + 1, min(previous_index, state.last_index + 1))
            answer = Answer(term=state.term, done=False, next_index=next_index)
        if term >= state.term:
            self.heard = asyncio.get_running_loop().time()
        await self._tickets.apply()
        return answer

    async def install(self, index: int, index_term: int, data: str) -> Answer:
        """Install a snapshot that replaces entries the leader has already compacted (Raft paper, section 7)."""
        try:
            async with self._storage.begin() as uow:
                await uow.consensus_log.install_snapshot(index, index_term, data.encode())
        except ConflictError:
            pass  # The request is outdated, because this server has a newer snapshot.
        async with self._storage.unit_of_work(read_only=True) as uow:
            state = await uow.consensus_log.hard_state()
        return Answer(term=state.term, done=False, next_index=state.commit_index + 1)
