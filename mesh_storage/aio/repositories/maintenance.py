"""The removal of what has expired and what is no longer kept, which `MeshStorage.maintain` repeats step by step."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from mesh_storage.aio.repositories.base import AsyncRepository
from mesh_storage.aio.repositories.runtime.handling import AsyncHandling
from mesh_storage.postgres.low_water_marks import FIRST, Place
from mesh_storage.postgres.statement import Statement
from mesh_storage.statements import consensus, removal
from mesh_storage.statements.removal import Maintained


class AsyncMaintenance(AsyncRepository[Any]):
    """Removes rows, up to `removal.STEP` of each kind in a unit of work."""

    async def step(self, changes_older_than: timedelta, messages_older_than: timedelta | None) -> Maintained:
        """Remove one step's rows of each kind, the oldest first, and return how many there were."""
        for log in (consensus.SEED, consensus.GROUPS):  # first, while each statement is still a transaction of its own
            while await self._transaction.execute(log.clean, {"limit": consensus.STEP}):
                pass
        row = await self._transaction.fetch_one(
            removal.OUTDATED, {"limit": removal.STEP, "older_than": changes_older_than}
        )
        assert row is not None, "the statement always returns one row"
        expired, changes, distributed = row
        self._transaction.connection.is_distributed = distributed  # so that the next statement need not ask
        handling = AsyncHandling(self._transaction)
        await handling.drop_abandoned(removal.STEP, distributed=distributed)
        expired += await handling.expire(removal.STEP)
        await handling.forget_outcomes()
        messages = 0
        if messages_older_than is not None:
            messages = await self.remove_messages(removal.MESSAGES, removal.STEP, older_than=messages_older_than)
        return Maintained(expired, changes, messages)

    async def remove_messages(self, statements: dict[bool, Statement], limit: int, **parameters: object) -> int:
        """Remove up to `limit` messages by a statement of `deleting.purge`, and return how many these were.

        It goes on where the step before has ended, and from the beginning again once no more are found there. Those
        that others have locked are passed over.
        """
        statement = statements[not await self._takes_several()]
        progress, number = self._transaction.connection.purge_progress, 0
        behind = progress.last
        from_the_beginning = behind == FIRST
        while True:
            left = limit - number
            row = await self._transaction.fetch_one(statement, {**parameters, **behind._asdict(), "limit": left})
            assert row is not None, "the statement always returns one row"
            deleted, found, *last = row
            number += int(deleted)
            if found == left:
                progress.note(Place(*last), behind)
                behind = Place(*last)
                if deleted:
                    return number
                continue
            progress.forget()
            if from_the_beginning:
                return number
            behind, from_the_beginning = FIRST, True
