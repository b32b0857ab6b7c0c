"""Low-water marks: where the scan of an index for its first rows starts, so that it skips dead entries.

Each row that was claimed or removed leaves a dead entry, until vacuum removes it, which an old snapshot elsewhere
prevents. A scan from the start of the index reads all of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple
from weakref import WeakKeyDictionary

from mesh_storage.util import clock

BEGINNING = datetime.min.replace(tzinfo=UTC)
_FROM_THE_BEGINNING_S = 0.25
"""How often a scan starts at the beginning, for rows that were committed late with an early time."""
LONG_S, _PAUSE = 0.005, 50
"""From how many more seconds than others a scan from the beginning counts as long, and how many times as long passes
until the next one."""
_MOST = 1_000
_REMOVING_S = 10.0


class MessagePosition(NamedTuple):
    """Where a message is in the order of time."""

    timestamp: int = -(2**63)
    id: str = ""


FIRST = MessagePosition()


@dataclass(slots=True)
class _Mark:
    """Where the scans of a queue start, and what one from the beginning costs."""

    due_at: datetime
    """The earliest due time that the last scan found."""
    rescan_at: float = 0.0
    """When the next scan starts at the beginning, by `clock.now()`."""
    not_before: float = 0.0
    """When one may do so at the earliest, because a scan has found less than was asked for."""
    pause: float = 0.0
    """The seconds that were between them because the last one took long."""
    last_scan: tuple[int, float] = (0, 0.0)
    """How many rows the last scan from here found, and the seconds that it took."""


def queue_of(receivers: Sequence[str]) -> str | int:
    """Return what stands for some receivers; two lists with the same hash share a mark, but not for long."""
    return receivers[0] if len(receivers) == 1 else hash(tuple(receivers))


class LowWaterMarks:
    """The earliest due time of each queue, as one connection saw it a moment ago."""

    def __init__(self) -> None:
        self._known: dict[str | int, _Mark] = {}

    def of(self, queue: str | int) -> datetime:
        """Return where to start."""
        mark = self._known.get(queue)
        return BEGINNING if mark is None or clock.now() >= mark.rescan_at else mark.due_at

    def note(self, queue: str | int, due_at: datetime, begun: datetime, rows: int, seconds: float) -> None:
        """Note the first row that a scan found, where that scan had started, how many it found, and how long it took.

        Scans from the beginning that take long again and again take a fiftieth of the time in the end, for however long
        dead entries pile up; what was committed late waits for the next one. A single one may have taken long because
        the server stood still, so each pause is at most twice the one before.
        """
        mark = self._known.get(queue)
        if mark is None:
            if len(self._known) >= _MOST:
                self._known.clear()
            mark = self._known[queue] = _Mark(due_at)
        mark.due_at = due_at
        if begun != BEGINNING:
            mark.last_scan = rows, seconds
            return
        longer = seconds - mark.last_scan[1] if rows <= mark.last_scan[0] else 0.0
        longest = max(_FROM_THE_BEGINNING_S, 2 * mark.pause)
        mark.pause = min(longer * _PAUSE, longest) if longer > LONG_S else 0.0
        now = clock.now()
        mark.not_before = now + mark.pause
        mark.rescan_at = max(mark.not_before, now + _FROM_THE_BEGINNING_S)

    def restart_scan(self, queue: str | int) -> bool:
        """Start the next scan at the beginning, unless one took long a moment ago; return whether it does."""
        mark = self._known.get(queue)
        if mark is not None:
            if clock.now() < mark.not_before:
                return False
            mark.rescan_at = 0.0
        return True


class PurgeProgress:
    """How far the purge of one connection has got, so that its next step continues there."""

    def __init__(self) -> None:
        self._last = FIRST
        self._until = 0.0

    @property
    def last(self) -> MessagePosition:
        """The last one that was scanned; `FIRST` if that was a while ago, for what was committed late."""
        return self._last if clock.now() < self._until else FIRST

    def note(self, last: MessagePosition, begun: MessagePosition) -> None:
        """Note the last one that a scan found, and behind which that scan had started."""
        self._last = last
        if begun == FIRST:
            self._until = clock.now() + _REMOVING_S

    def forget(self) -> None:
        """Start the next scan at the beginning."""
        self._last = FIRST


_MARKS = WeakKeyDictionary[object, LowWaterMarks]()
_PURGES = WeakKeyDictionary[object, PurgeProgress]()


def low_water_marks(connection: object) -> LowWaterMarks:
    """Return the low-water marks of a connection. They need no lock, because a connection has one user at a time."""
    return _MARKS.get(connection) or _MARKS.setdefault(connection, LowWaterMarks())


def purge_progress(connection: object) -> PurgeProgress:
    """Return the purge progress of a connection."""
    return _PURGES.get(connection) or _PURGES.setdefault(connection, PurgeProgress())
