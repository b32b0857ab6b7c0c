"""The state machine, which issues sequential ticket numbers like a dispenser in a waiting room."""

import asyncio
import json

from mesh_storage.aio import AsyncMeshStorage

_ENTRIES_PER_SNAPSHOT = 500


class Tickets:
    """The ticket number of each person, as of the last applied log entry."""

    def __init__(self, storage: AsyncMeshStorage) -> None:
        self._storage = storage
        self._numbers: dict[str, int] = {}
        self._applied = 0
        self._changed = asyncio.Condition()
        """A condition variable that is notified after log entries are applied. The condition's lock is held while the
        entries are being applied."""

    async def number(self, person: str, index: int) -> int | None:
        """Wait until the entry at `index` is applied, and return the person's number, or None if they have none."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._applied >= index)
        return self._numbers.get(person)

    async def apply(self) -> None:
        """Apply newly committed entries in order, and periodically store a snapshot (Raft paper, section 7)."""
        async with self._changed:
            async with self._storage.unit_of_work(read_only=True, isolation="repeatable read") as uow:
                log = uow.consensus_log
                state = await log.hard_state()
                if self._applied < state.snapshot_index and (snapshot := await log.snapshot()):
                    self._numbers = json.loads(snapshot.data)
                    self._applied = snapshot.index
                    self._changed.notify_all()
                entries = await log.range(self._applied + 1, state.commit_index)
            if not entries:
                return
            for entry in entries:
                if isinstance(entry.entry, str):  # A person who asks again keeps their existing number.
                    self._numbers.setdefault(entry.entry, len(self._numbers) + 1)
            self._applied = entries[-1].index
            self._changed.notify_all()
            if self._applied >= state.snapshot_index + _ENTRIES_PER_SNAPSHOT:
                async with self._storage.begin() as uow:
                    data = json.dumps(self._numbers).encode()
                    await uow.consensus_log.install_snapshot(self._applied, entries[-1].term, data)
