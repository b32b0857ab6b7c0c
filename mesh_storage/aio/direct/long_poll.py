"""`messages.claim(wait=...)`: claim and wait in turn, and release the deliveries of a cancelled caller."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any

from mesh_storage.aio.concurrency import shielded_result, start, wait_at_most
from mesh_storage.aio.direct.executor import AsyncCallExecutor
from mesh_storage.aio.repositories.consumer_queue import AsyncConsumerQueue
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.errors import MeshStorageError
from mesh_storage.messaging.types import Delivery, check_receivers
from mesh_storage.postgres.connect.client_timeouts import GRACE_S, check_open
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.tables.call_modes import CallMode
from mesh_storage.util import clock

logger = logging.getLogger("mesh_storage")

_SHORT_WAIT_S = 1.0
"""A shorter wait always begins with a claim, because the wait might end before the next poll."""
_RELEASE = TransactionOptions(overflow=True, timeout=10.0)


class AsyncLongPoll:
    """One call of `claim` with a `wait`."""

    def __init__(
        self, storage: object, executor: AsyncCallExecutor, receiver: str | Iterable[str], options: dict[str, Any]
    ) -> None:
        self._storage, self._executor, self._options = storage, executor, options
        self._receivers = check_receivers("receiver", receiver)
        self._is_cancelled = False

    async def run(self, seconds: float) -> list[Delivery]:
        """Return the first deliveries that can be claimed within `seconds`, or an empty list."""
        executor, poller, until = self._executor, self._executor.shared.poller, clock.now() + seconds
        await executor.unconnected().messages.claim([], **self._options)  # This call only validates the options.
        in_flight = executor.shared.in_flight
        caller = in_flight.new_caller()
        try:
            in_flight.add(caller)
            check_open(closed=in_flight.is_closing)
            # Clients usually poll again as soon as a wait ends. Such a call only continues to wait, because one claim
            # per idle client would cost the server more than the shared poll does.
            may_be_due = seconds < _SHORT_WAIT_S or executor.options.replica or not poller.was_idle(self._receivers)
            while True:
                if may_be_due and (deliveries := await self._claim()):
                    return deliveries
                may_be_due = await poller.wait(self._receivers, self._options.get("limit", 1), until)
                if not may_be_due:
                    return []
        finally:
            in_flight.remove(caller)

    async def _claim(self) -> list[Delivery]:
        """Claim in the background, because the outcome of an interrupted statement would be unknown."""
        claiming = start(self, self._executor.run, self._storage, CallMode.AUTOCOMMIT, self._claim_unless_cancelled)
        try:
            return await shielded_result(claiming)
        except Exception:
            raise
        except BaseException:
            self._is_cancelled = True
            # After the grace period, the release continues in the background.
            await wait_at_most(start(self, self._release, claiming), GRACE_S)
            raise

    async def _claim_unless_cancelled(self, uow: AsyncUnitOfWork) -> list[Delivery]:
        return [] if self._is_cancelled else await uow.messages.claim(self._receivers, **self._options)

    async def _release(self, claiming: Any) -> None:
        """Requeue the deliveries that `claiming` returns, and restore their attempt counts."""
        shared = self._executor.shared
        caller = shared.in_flight.new_caller()
        try:
            shared.in_flight.add(caller)
            if deliveries := await shielded_result(claiming):
                async with await shared.pool.acquire(_RELEASE) as transaction:
                    await AsyncConsumerQueue(transaction).release_unstarted(deliveries)
                    await transaction.commit()
        except MeshStorageError as error:  # Any leases expire in the normal way.
            logger.debug("could not release the deliveries of a cancelled claim", exc_info=error)
        finally:
            shared.in_flight.remove(caller)
