"""One question for all who wait in a process, mirrors, watches, leases and workers: has anything been committed?

While the server has the same snapshot, only time can change what a look would find. So who has looked says until when
that holds, and looks again only then, or once the snapshot is another. The question reads no table.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple

from mesh_storage.aio.postgres.semaphore import AsyncSlots
from mesh_storage.errors import MeshStorageError
from mesh_storage.postgres.statement import Statement
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.postgres.types.timestamps import FIRST, LAST
from mesh_storage.util import clock

if TYPE_CHECKING:  # it has the pulse
    from mesh_storage.aio.postgres.pool import AsyncPool

logger = logging.getLogger("mesh_storage")

# Another server, as after a failover or a restore of its files, may have the same snapshot by chance.
_ASK = Statement("SELECT concat(pg_current_snapshot(), ' ', pg_postmaster_start_time()), clock_timestamp()")
_ASKING = TransactionOptions(read_only=True, overflow=True, timeout=1.0)
_TURN_S = 0.1
"""For how long the answer to another's question is waited for."""
_BUSY_FROM, _UNASKED = 3, 15
"""After news so many times in a row, so many looks go without the question: on a busy server it saves none."""


class Beat(NamedTuple):
    """An answer; without a snapshot if the server was not asked, or could not be."""

    asked_at: float
    """By `clock.now()`."""
    snapshot: str | None = None
    time: datetime = FIRST
    """By the database's clock."""


class AsyncPulse:
    """The last answer that a pool has got."""

    def __init__(self) -> None:
        self._last, self._turn = Beat(-math.inf), AsyncSlots(1)

    async def beat(self, pool: AsyncPool, max_age: float) -> Beat:
        """Return an answer that is at most so many seconds old: whoever comes first asks, for all."""
        if not self._turn.take() and not await self._turn.wait(_TURN_S):
            return Beat(clock.now())
        try:
            asked_at = clock.now()
            if asked_at - self._last.asked_at > max_age:
                self._last = Beat(asked_at)
                async with await pool.acquire(_ASKING) as transaction:
                    (answer,) = await transaction.fetch_all(_ASK)
                self._last = Beat(asked_at, *answer)
        except MeshStorageError as error:  # each finds out for itself
            logger.debug("the pulse failed", exc_info=error)
        finally:
            self._turn.release()
        return self._last


class AsyncWaiter:
    """One who looks at the database again and again, every `poll` seconds if there may be news."""

    def __init__(self, pool: AsyncPool, poll: float) -> None:
        self._pool, self._poll = pool, poll
        self._beat = Beat(-math.inf)
        self._holds_until: datetime | None = None
        self._seen: str | None = None
        self._news_in_a_row = self._unasked = 0

    @property
    def asked_at(self) -> float:
        """When the last question was asked, by `clock.now()`."""
        return self._beat.asked_at

    @property
    def pause(self) -> float:
        """The seconds until the next question, which those with the same `poll` come to ask at the same moment."""
        return max(0.0, self._beat.asked_at + self._poll - clock.now())

    async def has_news(self) -> bool:
        """Return whether to look: so it is at first, and until `looked` says that a look has succeeded."""
        until, self._holds_until = self._holds_until, None
        if until is None or self._unasked or self._pool.closed:
            self._beat, self._unasked = Beat(clock.now()), max(0, self._unasked - 1)
            return True
        self._beat = beat = await self._pool.pulse.beat(self._pool, self._poll / 2)
        seen, self._seen = self._seen, beat.snapshot
        self._news_in_a_row = self._news_in_a_row + 1 if beat.snapshot is None or beat.snapshot != seen else 0
        self._unasked = _UNASKED if self._news_in_a_row >= _BUSY_FROM else 0
        if self._news_in_a_row or beat.time >= until:
            return True
        self._holds_until = until
        return False

    def looked(self, holds_until: datetime | None = LAST) -> None:
        """Note that what a look has found holds until a time of the database, unless something is committed."""
        self._holds_until = holds_until


async def sleep_unless(is_over: Callable[[], bool], seconds: float, noticed_within: float) -> None:
    due = clock.now() + seconds
    while (left := due - clock.now()) > 0:
        await asyncio.sleep(min(left, noticed_within))
        if is_over():
            return
