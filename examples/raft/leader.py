"""The leader side of a Raft server, which appends client requests and replicates its log to the followers.

A leader steps down when it finds a later term in its own database or in a follower's response.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from mesh_storage import ConflictError, HardState
from mesh_storage.aio import AsyncMeshStorage
from raft.calls import call
from raft.tickets import Tickets

HEARTBEAT_S = 0.1
_MAX_BYTES_PER_CALL = 2**20


class Leader:
    """The leader for one term."""

    def __init__(self, storage: AsyncMeshStorage, tickets: Tickets, elected: HardState, others: Iterable[int]) -> None:
        self._storage = storage
        self._tickets = tickets
        self._term = elected.term
        self._first_index = self._last_index = elected.last_index + 1
        """The indexes of the first and the last entry that this leader appended."""
        self._stored = dict.fromkeys(others, 0)
        """For each follower, the highest index up to which its log matches the leader's log."""
        self._committed = elected.last_index
        """The leader commits only indexes above this value. Committing the leader's first entry also commits all
        earlier entries."""
        self._appended = asyncio.Condition()
        """A condition variable that is notified after each append to the log. The condition's lock is held during the
        append."""

    async def lead(self) -> None:
        """Act as the leader until the term ends.

        Raises:
            ConflictError: Another server is in a later term.
        """
        # Committing an entry from the current term also commits the entries of earlier terms (Raft paper, section
        # 5.4.2).
        await self._append(None)
        async with asyncio.TaskGroup() as tasks:
            for port in self._stored:
                tasks.create_task(self._replicate(port))

    async def draw(self, person: str) -> int | None:
        """Issue the next number to a person, or repeat their earlier number. Return None if the leader changes."""
        try:
            index = await self._append(person)
        except ConflictError:  # The term has ended.
            return None
        return await self._tickets.number(person, index)

    async def _append(self, entry: str | None) -> int:
        """Append an entry to the leader's log, and return its index."""
        async with self._appended:
            async with self._storage.begin() as uow:
                log = uow.consensus_log
                state = await log.hard_state()
                index = state.last_index + 1
                await log.append_entries(self._term, state.last_index, state.last_term, [(self._term, index, entry)])
            self._last_index = index
            self._appended.notify_all()
        return index

    async def _replicate(self, port: int) -> None:
        """Replicate the log to one follower and keep that follower up to date (Raft paper, section 5.3)."""
        next_index = self._first_index
        while True:
            message = await self._message(next_index)
            try:
                answer = await call(port, *message)
            except OSError:
                await asyncio.sleep(HEARTBEAT_S)
                continue
            if answer["term"] > self._term:
                raise ConflictError(f"term {self._term} is over: another server is in {answer['term']}")
            next_index = answer["next_index"]
            if answer["done"]:
                self._stored[port] = next_index - 1
                await self._commit()
                with suppress(TimeoutError):
                    async with asyncio.timeout(HEARTBEAT_S), self._appended:
                        await self._appended.wait_for(lambda: self._last_index >= next_index)  # noqa: B023

    async def _message(self, next_index: int) -> tuple[str, *tuple[object, ...]]:
        """Build the RPC that sends the entries from `next_index` on, or a snapshot if they were compacted."""
        async with self._storage.unit_of_work(read_only=True, isolation="repeatable read") as uow:
            log = uow.consensus_log
            state = await log.hard_state()
            if state.term > self._term:
                raise ConflictError(f"term {self._term} is over: this server is in {state.term}")
            if next_index <= state.snapshot_index and (snapshot := await log.snapshot()):
                return "install", snapshot.index, snapshot.term, snapshot.data.decode()
            before = next_index - 1
            found = await log.range(next_index, state.last_index, max_bytes=_MAX_BYTES_PER_CALL)
            entries = [(entry.term, entry.index, entry.entry) for entry in found]
            return "append", self._term, before, await log.term(before) if before else 0, entries, state.commit_index

    async def _commit(self) -> None:
        """Commit the current term's entries that a majority has stored (Raft paper, sections 5.3 and 5.4.2)."""
        indexes = sorted([self._last_index, *self._stored.values()])
        index = indexes[(len(indexes) - 1) // 2]
        if index > self._committed:
            async with self._storage.begin() as uow:
                await uow.consensus_log.advance_commit(index)
            self._committed = index
            await self._tickets.apply()
