"""Wake the long polls whose receivers have due deliveries, with one query per server for all of them.

The query reads the deliveries that have become due since the previous query, and looks up each receiver once when its
wait begins. Its cost therefore depends on neither the number of waiting calls nor the backlog of other receivers.

If callers may see different rows, as tenants do, the query is only a *hint* (see `_features/queue/due_polls.py`). The
hint may not see a caller's table, or may wake it for another tenant's delivery. Such a call is *deferred*: it has to
look for itself, and a *budget* limits how many deferred calls each poll wakes.
"""

import asyncio
import logging
import math
import threading
from collections.abc import Mapping
from functools import partial
from operator import attrgetter

from mesh_storage._features.citus.shard_map import Placement
from mesh_storage._features.queue.due_polls import CallerScope, ChecksumIndex, PollBudget
from mesh_storage._features.queue.poll_pacing import INTERVAL_S
from mesh_storage._util import clock
from mesh_storage._util.fork_safety import renew_after_fork
from mesh_storage.aio._concurrency.primitives import (
    AsyncAlarms,
    AsyncSignal,
    start_detached,
)
from mesh_storage.aio._direct.call import AsyncInFlight
from mesh_storage.aio._features.citus.worker_pools import AsyncWorkerPools
from mesh_storage.aio._features.queue.due_query import AsyncDueQuery
from mesh_storage.aio._features.queue.poll_schedule import AsyncPollSchedule
from mesh_storage.aio._postgres.pool import AsyncPool

logger = logging.getLogger("mesh_storage")

_IDLE_S = 1.0
_CROWD = 100
"""Behind this many unbatched calls, a claim would wait about as long as the next poll."""
_RECHECKED = 10
"""The number of waiting receivers that each poll looks up again, to find rows that were restored or backdated."""
_MANY_NAMESAKES = 10
"""With this many tenants waiting for one name, a single message takes most of a poll's budget."""
_WOKEN_AT_ONCE = 250
"""After waking this many receivers of a broadcast, the poller lets other calls run."""


class AsyncWaitingClaim(AsyncSignal):
    """One long poll. It has slots, because there may be a hundred thousand of them."""

    __slots__ = ("claims_until", "is_deferred", "is_woken", "limit", "receivers", "scope")

    def __init__(self, receivers: tuple[str, ...], limit: int, scope: CallerScope | None) -> None:
        self.receivers = receivers
        self.limit = limit
        self.scope = scope
        self.is_woken = False
        self.claims_until = 0.0
        """If other callers wait behind this woken one, the `clock.now()` time up to which it may be claiming."""
        self.is_deferred = False
        """Whether a delivery may be due, but the call has to wait for its turn in the budget."""
        self.arm()

    def wake(self) -> None:
        """End the wait, so that the caller claims."""
        self.is_woken = True
        self.give()


class AsyncDeliveryPoller:
    """Polls for due deliveries on behalf of all waiting callers of one storage."""

    def __init__(self, pool: AsyncPool, in_flight: AsyncInFlight, workers: AsyncWorkerPools | None) -> None:
        self._workers = workers
        self._pool = pool
        self._in_flight = in_flight
        self.has_ended = False
        self._has_private_polls = False
        """Whether the hint has been found not to see some caller's table. That is logged once."""
        self._has_shared_names = False
        """Whether the warning about a receiver name that many tenants share has been logged."""
        self.after_fork()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Start without waiting callers and without a background task."""
        self.alarms = AsyncAlarms()
        self._lock = threading.Lock()
        self._waiters: dict[str, list[AsyncWaitingClaim]] = {}
        """The waiting callers of each receiver, in arrival order."""
        self._all: set[AsyncWaitingClaim] = set()
        self._ahead: dict[str, list[AsyncWaitingClaim]] = {}
        """The callers that were last woken for a receiver, if others kept waiting."""
        self._query = AsyncDueQuery(self._pool, self._lock, self._waiters)
        self._placement: Placement | None = None
        self._worker_queries: dict[int, AsyncDueQuery] = {}
        self._budget = PollBudget[AsyncWaitingClaim]()
        self._schedule = AsyncPollSchedule(self._pool.notifier)
        self._rotation: list[str] = []
        """The receivers that `_recheck_some` has yet to look up in its current round."""
        self._idle: set[tuple[str, ...]] = set()
        """The receivers of the waits that have ended without a delivery in the second before `_idle_until`."""
        self._idle_until = -math.inf
        self._task: object = None
        """A token of the running background task. A task that finds another token here has been replaced, and ends."""

    def was_idle(self, receivers: tuple[str, ...]) -> bool:
        """Return whether a wait for these receivers has just ended, so that a claim would probably find nothing."""
        return receivers in self._idle and clock.now() < self._idle_until

    def is_crowded(self) -> bool:
        """Return whether so many calls are running that a new long poll should leave its first look to the hint.

        When a fleet reconnects, its unbatched first claims would delay the claims that have a delivery by seconds.
        """
        return len(self._in_flight.callers) > _CROWD and not self._pool.listeners.allow_sharing()

    def needs_probe(self, scope: CallerScope) -> bool:
        """Return whether a caller has to find out which table it uses, because the hint may see another one."""
        return (
            scope.table is None and self._query.is_known and (not self._query.is_only_table or self._has_private_polls)
        )

    def find_query(self, receivers: tuple[str, ...]) -> AsyncDueQuery:
        """Return the query whose outcome applies to a wait. A permanent error wins, and then the latest success."""
        placement = self._placement
        if placement is None or self._query.failure is not None:
            return self._query
        queries = filter(None, map(self._worker_queries.get, placement.group(receivers)))
        return max(queries, key=attrgetter("is_broken", "succeeded_at"), default=self._query)

    def add(self, waiter: AsyncWaitingClaim) -> None:
        """Register a caller, who must call `remove` after its wait."""
        task = object()
        try:
            with self._lock:
                if self._task is None:
                    self._query = self._create_query()
                    self._worker_queries = {}
                self._all.add(waiter)
                self._idle.discard(waiter.receivers)
                for name in waiter.receivers:
                    self._waiters.setdefault(name, []).append(waiter)
                    self._query.unchecked[name] = None
                    if self._query.checksums is not None:
                        self._query.checksums.add(name)
                self._defer_if_unseen(waiter)
                self._schedule.listen_for(waiter.receivers)
                if self._task is not None:
                    return
                self._task = task
            start_detached(partial(self._poll_while_needed, task), partial(self._clean_up_task, task))
        except BaseException:
            self._clean_up_task(task)
            raise

    def remove(self, waiter: AsyncWaitingClaim) -> None:
        """Forget a caller whose wait has ended."""
        with self._lock:
            waiter.give()
            self._all.discard(waiter)
            if waiter.is_deferred:
                self._budget.discard(waiter)
            for name in waiter.receivers:
                waiters = self._waiters.get(name, [])
                if waiter in waiters:
                    waiters.remove(waiter)
                if not waiters:
                    self._waiters.pop(name, None)
                    self._ahead.pop(name, None)
                    self._query.unchecked.pop(name, None)
                    if self._query.checksums is not None:
                        self._query.checksums.discard(name)
                    for query in self._worker_queries.values():
                        query.unchecked.pop(name, None)
                        query.assigned.discard(name)

    def mark_claim_finished(self, waiter: AsyncWaitingClaim) -> None:
        """Look for the deliveries that a woken caller has left to those behind it."""
        waiter.claims_until = clock.now()
        self._schedule.wake_timers(set())

    def mark_idle(self, receivers: tuple[str, ...]) -> None:
        """Record that a wait has expired, so that the client's next long poll may skip its first claim."""
        if clock.now() >= self._idle_until:
            self._idle = set()
            self._idle_until = clock.now() + _IDLE_S
        self._idle.add(receivers)

    def end_all(self) -> None:
        """Make all current and future long polls return."""
        self.has_ended = True
        # A signal handler may have interrupted the lock's holder. The next poll then wakes the callers.
        if self._lock.acquire(timeout=INTERVAL_S):
            try:
                for waiter in self._all:
                    waiter.wake()
            finally:
                self._lock.release()

    def _create_query(self) -> AsyncDueQuery:
        if self._pool.allow_sharing():
            return AsyncDueQuery(self._pool, self._lock, self._waiters)
        return AsyncDueQuery(self._pool.without_listeners(), self._lock, self._waiters, checksums=ChecksumIndex())

    def _must_stop(self) -> bool:
        """Return whether to wake all callers. If the listeners have changed, they start another kind of query."""
        has_right_query = self._pool.allow_sharing() == (self._query.checksums is None)
        return self._in_flight.is_closing or self.has_ended or not has_right_query

    def _defer_if_unseen(self, waiter: AsyncWaitingClaim) -> None:
        """Let a caller poll for itself, unless the shared query is known to see its rows."""
        scope = waiter.scope
        query = self._query
        if scope is None:  # No listener could select a tenant when this caller looked, so it cannot use a hint.
            is_seen = query.checksums is None
        elif scope.table is None:  # The caller has not probed yet, so its table is known only if there is no other.
            is_seen = query.table is not None and query.is_only_table and not self._has_private_polls
        else:
            is_seen = scope.table == query.table
        if is_seen:
            return
        waiter.is_deferred = True
        self._budget.add(waiter)
        is_certain = scope is not None and scope.table is not None and query.is_known
        if is_certain and not self._has_private_polls:
            self._has_private_polls = True
            logger.warning(
                "some long polls share a rate limit, because the shared query cannot see their deliveries; see "
                "docs/tenants.md",
                extra={"event": "private_polls"},
            )

    def _reassess_waiters(self) -> None:
        """Adapt to a hint that has begun or ceased to see the deliveries."""
        self._query.unchecked.update(dict.fromkeys(self._waiters))
        for waiter in self._all:
            if not waiter.is_woken:
                self._budget.discard(waiter)
                waiter.is_deferred = False
                self._defer_if_unseen(waiter)

    async def _poll_while_needed(self, task: object) -> None:
        with self._in_flight.running(), self._schedule.start_timer() as timer:
            while True:
                await timer.wait(len(self._all))
                with self._lock:
                    if self._task is not task or self._must_stop():
                        return
                    if not self._all:
                        self._task = None
                        self._schedule.stop_listening()
                        return
                    self._recheck_some()
                query = self._query
                coverage = query.table, query.is_only_table
                started = clock.now()
                due = await query.run()
                if (query.table, query.is_only_table) != coverage:
                    with self._lock:
                        self._reassess_waiters()
                await self._wake(due, query.recent, started)
                if timer.is_regular:  # The budget is per interval, so the extra polls after notifications get none.
                    with self._lock:
                        for waiter in self._budget.take():
                            waiter.wake()
                if query.is_broken:
                    return
                sees_deliveries = query.checksums is None or query.table is not None
                if query.pool.shard_map is not None and sees_deliveries:
                    self._assign_to_workers(task, query.pool.shard_map.receivers)

    def _recheck_some(self) -> None:
        self._rotation = self._rotation or [*self._waiters]
        for _ in range(min(_RECHECKED, len(self._rotation))):
            self._query.unchecked[self._rotation.pop()] = None

    def _assign_to_workers(self, task: object, placement: Placement) -> None:
        """Pass the unchecked receivers on to their workers' queries, and keep one query for each such worker."""
        started: dict[int, AsyncDueQuery] = {}
        with self._lock:
            direct = self._workers if self._query.checksums is None else None  # A hint must not pass any listener.
            if self._placement is None or self._placement.shards != placement.shards:
                # This is the first poll on Citus, or the shards have changed. Any former queries end by themselves once
                # they are no longer listed, and the new ones look up every receiver.
                self._placement = placement
                self._schedule.mark_distributed()
                self._worker_queries = {}
                self._query.unchecked.update(dict.fromkeys(self._waiters))
            waiting = [name for name in self._query.unchecked if name in self._waiters]
            for worker, names in placement.group(waiting).items():
                if worker not in self._worker_queries:
                    started[worker] = AsyncDueQuery(
                        self._query.pool, self._lock, self._waiters, names[0], direct=direct
                    )
                    self._worker_queries[worker] = started[worker]
                self._worker_queries[worker].unchecked.update(dict.fromkeys(names))
                self._worker_queries[worker].assigned.update(names)
            self._query.unchecked.clear()
            # After a single wait for a node of another partition, the process must not poll that worker forever. A
            # query that has failed stays, because a caller whose wait has just ended has yet to read its error.
            self._worker_queries = {
                worker: query
                for worker, query in self._worker_queries.items()
                if query.assigned or query.failure is not None
            }
        for query in started.values():
            start_detached(partial(self._poll_worker, task, query), partial(self._end_worker_poll, task, query))

    async def _poll_worker(self, task: object, query: AsyncDueQuery) -> None:
        with self._in_flight.running(), self._schedule.start_timer() as timer:
            while self._task is task and self._is_current(query) and not query.is_broken:
                if self._must_stop():
                    return
                started = clock.now()
                due = await query.run()
                await self._wake(due, query.recent, started)
                await timer.wait(len(self._all))

    def _is_current(self, query: AsyncDueQuery) -> bool:
        with self._lock:
            return query in self._worker_queries.values()

    def _end_worker_poll(self, task: object, query: AsyncDueQuery) -> None:
        if self._is_current(query):
            self._clean_up_task(task)

    async def _wake(self, due: Mapping[str, int], recent: set[str], started: float) -> None:
        """Wake the callers of the receivers in `due`, which is the result of a query that began at `started`."""
        names = [name for name in due if name in self._waiters]
        for start in range(0, len(names), _WOKEN_AT_ONCE):
            with self._lock:
                for name in names[start : start + _WOKEN_AT_ONCE]:
                    if name in self._ahead and any(waiter.claims_until > started for waiter in self._ahead[name]):
                        # Callers that were woken earlier were still claiming, so the query may have counted their
                        # deliveries again. Look once more instead of waking the callers behind them for nothing.
                        self._query.unchecked[name] = None
                    else:
                        self._wake_receiver(name, due[name], is_new=name in recent)
            await asyncio.sleep(0)

    def _wake_receiver(self, name: str, unassigned: int, *, is_new: bool) -> None:
        """Wake a receiver's callers in arrival order, until their limits cover its `unassigned` due deliveries."""
        woken: list[AsyncWaitingClaim] = []
        for waiter in self._waiters.get(name, ()):
            scope = waiter.scope
            if scope is not None and scope.is_restricted and unassigned <= 0:
                # The callers ahead cover all due deliveries, but may be other tenants that share this name. This caller
                # must look too, within the budget.
                scope.misled_at = scope.misled_at or clock.now()
            if scope is not None and scope.misled_at is not None:
                # The delivery may belong to another tenant, and stay due indefinitely.
                waiter.is_deferred = True
                if is_new:
                    self._budget.add_urgent(waiter)
                    self._warn_if_shared(name)
                else:
                    self._budget.add(waiter, delay=clock.now() - scope.misled_at)
            elif scope is None or scope.table in (None, self._query.table):
                self._query.unchecked[name] = None  # A woken caller may leave deliveries behind for the other callers.
                if unassigned > 0 and not waiter.is_woken:
                    # A caller under a policy may see only some of the deliveries, whatever its limit.
                    is_restricted = scope is not None and scope.is_restricted
                    unassigned -= 1 if is_restricted else waiter.limit
                    woken.append(waiter)
        if woken and len(woken) < len(self._waiters[name]):
            self._ahead[name] = woken
            for waiter in woken:
                waiter.claims_until = clock.now() + INTERVAL_S
        for waiter in woken:
            waiter.wake()

    def _warn_if_shared(self, name: str) -> None:
        if not self._has_shared_names and len(self._waiters[name]) >= _MANY_NAMESAKES:
            self._has_shared_names = True
            logger.warning(
                "deliveries are delayed, because the long polls of many tenants wait for the same receiver name, and "
                "each must look at every message to it; use node ids as receivers instead (see docs/tenants.md)",
                extra={"event": "shared_receiver_names"},
            )

    def _clean_up_task(self, task: object) -> None:
        """If `task` stopped before all callers had finished waiting, wake those callers."""
        with self._lock:
            if self._task is task:
                self._task = None
                self._schedule.stop_listening()
                for waiter in self._all:
                    waiter.wake()
