"""Low-water marks, which let an index scan start after the dead entries at the beginning of the index.

Each claimed or deleted row leaves a dead index entry until vacuum removes it, and an old snapshot in another session
prevents that cleanup. A scan from the beginning of the index has to read all of the dead entries.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple
from weakref import WeakKeyDictionary

from mesh_storage._util import clock


class DuePosition(NamedTuple):
    """A place in the order in which deliveries are claimed."""

    due_at: datetime
    seq: int = 0


BEGINNING = DuePosition(datetime.min.replace(tzinfo=UTC))
_FROM_THE_BEGINNING_S = 0.25
"""Seconds between scans that start at the beginning of the index. These scans find rows that were committed late and
therefore sort before the low-water mark."""
LONG_S = 0.005
_PAUSE = 50
"""The threshold and the backoff factor for slow scans from the beginning of the index.

Such a scan is slow if it exceeds the duration of a scan from the low-water mark by more than `LONG_S` seconds. After a
slow scan, the next scan from the beginning is delayed by up to `_PAUSE` times the extra duration.
"""
_MAX_MARKS = 1_000
_REMOVING_S = 10.0


class MessagePosition(NamedTuple):
    """How far a purge has come, in the chronological order of messages."""

    timestamp: int = -(2**63)
    id: str = ""
    receiver: str | None = None
    """The receiver of the last result that was deleted, or None if the purge is finished with this message."""


FIRST = MessagePosition()


@dataclass(slots=True)
class _Mark:
    """The low-water mark of one queue, and the timing of its scans from the beginning of the index."""

    first: DuePosition
    """The earliest delivery that the last scan found."""
    rescan_at: float = 0.0
    """The time, from `clock.now()`, at which the next scan starts at the beginning of the index."""
    not_before: float = 0.0
    """The earliest time at which a claim that found too few rows may rescan from the beginning of the index."""
    pause: float = 0.0
    """The current backoff, in seconds, after a slow scan from the beginning of the index."""
    last_scan: tuple[int, float] = (0, 0.0)
    """The row count and the duration in seconds of the last scan that started at the low-water mark."""


def queue_of(receivers: Sequence[str]) -> str | int:
    """Return the dictionary key under which the low-water mark of these receivers is stored.

    If two lists of receivers have the same hash, they briefly share a low-water mark.
    """
    return receivers[0] if len(receivers) == 1 else hash(tuple(receivers))


class LowWaterMarks:
    """The earliest delivery of each queue, as recently seen by one connection."""

    def __init__(self) -> None:
        self._known: dict[str | int, _Mark] = {}
        self.has_met_hidden = False
        """Whether a scan has found a delivery whose message may be hidden by row-level security."""

    def of(self, queue: str | int) -> DuePosition:
        """Return the position at which the next scan of `queue` should start."""
        mark = self._known.get(queue)
        return BEGINNING if mark is None or clock.now() >= mark.rescan_at else mark.first

    def record_scan(self, queue: str | int, first: DuePosition, begun: DuePosition, rows: int, seconds: float) -> None:
        """Record a scan's earliest delivery, starting point, row count and duration.

        If scans from the beginning of the index are repeatedly slow, they are run less often. The backoff grows until
        these scans take 2% of the elapsed time, regardless of the number of dead index entries. Rows that were
        committed late are not found until the next scan from the beginning. Each backoff is at most twice the previous
        backoff, because a single slow scan may be caused by a server stall.
        """
        mark = self._known.get(queue)
        if mark is None:
            if len(self._known) >= _MAX_MARKS:
                self._known.clear()
            mark = self._known[queue] = _Mark(first)
        mark.first = first
        if begun != BEGINNING:
            mark.last_scan = rows, seconds
            return
        last_rows, last_seconds = mark.last_scan
        extra_seconds = seconds - last_seconds if rows <= last_rows else 0.0
        max_pause = max(_FROM_THE_BEGINNING_S, 2 * mark.pause)
        mark.pause = min(extra_seconds * _PAUSE, max_pause) if extra_seconds > LONG_S else 0.0
        now = clock.now()
        mark.not_before = now + mark.pause
        mark.rescan_at = max(mark.not_before, now + _FROM_THE_BEGINNING_S)

    def restart_scan(self, queue: str | int) -> bool:
        """Start the next scan at the beginning of the index and return True, or return False during a backoff."""
        mark = self._known.get(queue)
        if mark is not None:
            if clock.now() < mark.not_before:
                return False
            mark.rescan_at = 0.0
        return True


class PurgeProgress:
    """Tracks one connection's progress in deleting old messages, so that the next batch can resume from there."""

    def __init__(self) -> None:
        self._last = FIRST
        self._until = 0.0

    @property
    def last(self) -> MessagePosition:
        """The sort key of the last scanned message.

        The value is periodically reset to `FIRST`, so that rows that were committed late are found.
        """
        return self._last if clock.now() < self._until else FIRST

    def note(self, last: MessagePosition, begun: MessagePosition) -> None:
        """Record the sort key of the last message that a scan found, and the sort key at which the scan started."""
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
    return _PURGES.get(connection) or _PURGES.setdefault(connection, PurgeProgress())
