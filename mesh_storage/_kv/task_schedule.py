"""The schedule of a periodic task, which is stored as JSON in an entry of the shared state."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace

from mesh_storage._util.backoff import with_jitter
from mesh_storage.errors import ConflictError

RESERVED_PREFIX = "mesh_storage/"
SCHEDULE_PREFIX = f"{RESERVED_PREFIX}tasks/"
LEASE_PREFIX = f"{RESERVED_PREFIX}task-leases/"
UPTIME_PREFIX = f"{RESERVED_PREFIX}task-uptimes/"
MAX_NAME_LENGTH = 200
_MAX_DOUBLINGS = 30
_MAX_TIME = 2e11
"""A Unix time that `datetime` can still represent."""


@dataclass(frozen=True, slots=True)
class TaskSchedule:
    """When a task has run and when it runs next. All times are Unix times of the database's clock."""

    interval: float
    due: float
    """The time from which the task is overdue. A failed run does not change it."""
    next_run: float
    last_success: float | None = None
    last_failure: float | None = None
    last_error: str | None = None
    failures: int = 0
    """The number of failed runs since the last success."""

    @classmethod
    def decode(cls, name: str, value: bytes) -> TaskSchedule:
        """Read a stored schedule, ignoring any fields that a later release has added."""
        with suppress(ValueError, KeyError, TypeError, RecursionError):
            stored = json.loads(value)
            schedule = cls(**{field.name: stored[field.name] for field in fields(cls)})
            numbers = [schedule.interval, schedule.due, schedule.next_run, schedule.failures]
            numbers += [time for time in (schedule.last_success, schedule.last_failure) if time is not None]
            if all(0 <= number < _MAX_TIME for number in numbers):
                return schedule
        raise ConflictError(
            f"the state entry {SCHEDULE_PREFIX + name!r} is not a task's schedule; delete it with "
            "`mesh-storage tasks delete`, or rename the task"
        )

    def encode(self) -> bytes:
        """Return the stored form. The gauge of overdue tasks searches it for the text `"due": `."""
        return json.dumps(asdict(self)).encode()

    def find_next_run(self, interval: float) -> float:
        """Return the time of the next run. A shorter interval than the stored one applies immediately."""
        previous = (self.last_failure if self.failures else None) or self.due - self.interval
        return min(self.next_run, previous + interval)

    def note_clock_reset(self, interval: float, now: float) -> TaskSchedule:
        """Return a schedule whose next run is one interval away, after the database's clock was set back."""
        return replace(self, interval=interval, due=min(self.due, now + interval), next_run=now + interval)

    def note_success(self, interval: float, started: float, ended: float) -> TaskSchedule:
        due = started + interval
        return replace(self, interval=interval, due=due, next_run=due, last_success=ended, failures=0)

    def note_failure(self, interval: float, ended: float, error: str) -> TaskSchedule:
        backoff = with_jitter(min(interval, 2.0 ** min(self.failures, _MAX_DOUBLINGS)))
        return replace(
            self,
            interval=interval,
            due=min(self.due, ended),
            next_run=ended + backoff,
            last_failure=ended,
            last_error=error,
            failures=self.failures + 1,
        )
