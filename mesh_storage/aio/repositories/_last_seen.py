"""Read a page of nodes by their last heartbeat, without looking up the states of a whole fleet."""

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from typing import Any

from mesh_storage._features.nodes import last_seen
from mesh_storage._features.nodes.last_seen import Crowd, Outlook, Window
from mesh_storage._features.nodes.listing import LastSeenListing
from mesh_storage._mapping.pagination import KeysetPosition
from mesh_storage._postgres.statement import Row
from mesh_storage._postgres.timestamps import MAX_TIME, MIN_TIME
from mesh_storage.aio._mapping.pager import AsyncPager
from mesh_storage.aio._mapping.statements import AsyncPrecompiledReader, AsyncSessionCalls
from mesh_storage.aio._postgres.transaction import AsyncTransaction

_SPARE_STATES = 200
"""The states that a window gets beyond its estimated need, because some belong to no node or precede the cursor."""


class AsyncLastSeenPager[M](AsyncPager[M]):
    """Tries windows of the sort order before the whole listing. Each attempt starts at the cursor."""

    def __init__(
        self,
        listing: LastSeenListing[M],
        load: Sequence[Any],
        choose_reader: Callable[[Sequence[Any]], AsyncPrecompiledReader[M] | AsyncSessionCalls[M]],
        transaction: AsyncTransaction,
    ) -> None:
        super().__init__(listing, load, choose_reader)
        self._nodes = listing
        self._transaction = transaction

    async def select_batch(
        self, place: KeysetPosition | None, size: int, wanted: int
    ) -> tuple[Sequence[Row], Iterable[M]]:
        reader = self._choose_reader(self._load)
        # For a small fleet or a selective filter, the sample would take as long as the page itself.
        rows, nodes = await reader.select_batch(self._nodes.only_for_few(), self._load, place, size, wanted)
        if rows:
            return rows, nodes
        if self._nodes.has_indexed_filters and not await reader.exists([self._nodes.has_indexed_matches(beyond=0)]):
            return (), ()
        matches = await reader.count([*self._nodes.criteria, last_seen.match_sample(size)])
        if matches < last_seen.WORTH_A_SCAN:
            return await super().select_batch(place, size, wanted)
        states = 2 * size * max(last_seen.SAMPLE_SIZE, matches) // matches + _SPARE_STATES
        if variant := self._nodes.among_neighbors(place, states):
            rows, nodes = await reader.select_batch(variant, self._load, place, size, wanted)
            if len(rows) == size:
                return rows, nodes
        # A second window may fail as well, so it must cost much less than the whole listing.
        may_widen = matches >= 3 * last_seen.WORTH_A_SCAN
        return await self._select_in_windows(place, size, wanted, states, may_widen=may_widen)

    async def _select_in_windows(
        self, place: KeysetPosition | None, size: int, wanted: int, states: int, *, may_widen: bool
    ) -> tuple[Sequence[Row], Iterable[M]]:
        reader = self._choose_reader(self._load)
        start_crowd: Crowd | None = None
        is_wide = False
        while window := await self._find_window(place, states, start_crowd, is_wide=is_wide):
            rows, nodes = await reader.select_batch(self._nodes.within(window), self._load, place, size, wanted)
            nodes = [*nodes]
            # A Session reads each segment with its own statement, so a node that reports meanwhile can be in two.
            if len({id(node) for node in nodes}) < len(nodes):
                break
            if len(rows) == size or window.end is None:
                return rows, nodes
            if isinstance(window.end, Crowd) and window.end == window.start:
                start_crowd = window.end
            elif may_widen and not is_wide:
                # The filters reject the next nodes, as `status="connected"` does with those that were silent longest.
                states *= 4
                is_wide = True
            else:
                break
        return await super().select_batch(place, size, wanted)

    async def _find_window(
        self, place: KeysetPosition | None, states: int, start_crowd: Crowd | None, *, is_wide: bool
    ) -> Window | None:
        """Return the window of about that many states, or None if it would involve a time that `datetime` lacks."""
        is_descending = self._nodes.is_descending
        if place is not None and place[0] is None:
            return Window(None, None, is_descending, is_past_states=True)
        origin = "infinity" if is_descending else "-infinity"
        query = last_seen.select_outlook(is_descending=is_descending, skips_start=bool(start_crowd), is_wide=is_wide)
        (row,) = await self._transaction.fetch_all(query, {"start": place[0] if place else origin, "size": states})
        outlook = Outlook(*row)
        if place and outlook.start == MAX_TIME and outlook.furthest is None and self._nodes.is_clamped:
            return Window(None, None, is_descending, is_past_states=True)
        times = {outlook.start if place else None, outlook.furthest, outlook.end}
        if not times.isdisjoint((MIN_TIME, MAX_TIME)):
            return None
        start: datetime | Crowd | None = start_crowd or (outlook.start if place else None)
        if outlook.crowd and outlook.crowd.time == start:
            start = outlook.crowd
        return Window(start, outlook.crowd or outlook.end, is_descending)
