"""The timing of leases and periodic tasks: a lease's remaining term by the local clock, and a task's schedule.

A schedule is stored as JSON in an entry of the shared state.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import asdict, dataclass, fields, replace

from mesh_storage._util.backoff import with_jitter
from mesh_storage._util.clock import now
from mesh_storage._util.fork_safety import Process
from mesh_storage.errors import ConflictError

RESERVED_PREFIX = "mesh_storage/"
SCHEDULE_PREFIX = f"{RESERVED_PREFIX}tasks/"
LEASE_PREFIX = f"{RESERVED_PREFIX}task-leases/"
UPTIME_PREFIX = f"{RESERVED_PREFIX}task-uptimes/"
MAX_NAME_LENGTH = 200
_MAX_DOUBLINGS = 30
_MAX_TIME = 2e11
"""A Unix time that `datetime` can still represent."""


class CampaignStoppedError(Exception):
    """Ends `lead` after its `stop`. It is no `MeshStorageError`, so that the retry loops of `work` let it pass."""


class LeaseTerm:
    """The client-side state of one acquisition of a lease. No method performs I/O, and any thread may read it.

    The timer starts before the request is sent, so it always runs out before the lease expires on the server.
    """

    def __init__(
        self, name: str, token: int, seconds: float, asked: float, is_stopping: Callable[[], bool] | None = None
    ) -> None:
        self.process = Process.current
        self.token = token
        self.name = name
        self._seconds = seconds
        self.renewed_at = asked
        """The `clock.now()` time at which the last successful request was sent."""
        self._is_stopping = is_stopping
        self._is_released = False
        self.over = False
        """Whether the lease was released or taken over by another holder."""
        self.is_in_block: Callable[[], bool] = lambda: False
        """Returns whether the lease's `with` block is running."""

    @property
    def left(self) -> float:
        """Seconds until the lease expires unless it is renewed. 0 after the lease has ended, and in a forked child."""
        if self.over or self.process.is_inherited:
            return 0.0
        return max(0.0, self.renewed_at + self._seconds - now())

    @property
    def is_lost(self) -> bool:
        """Whether the lease has expired or was taken. False after a normal release, and in a forked child."""
        return not self.left and not self._is_released and not self.process.is_inherited

    @property
    def is_stopping(self) -> bool:
        """Whether `lead` wants its `work` to return. A watch inside `work` then ends, as at its own `stop`.

        The lease is still renewed until `work` has returned, so that the next leader does not overlap with it.
        """
        return self._is_stopping is not None and not self.process.is_inherited and self._is_stopping()

    @property
    def is_ending_work(self) -> bool:
        """Whether the term belongs to `lead`, which has a reason to end its `work`."""
        return self._is_stopping is not None and self.is_in_block() and (self.is_lost or self.is_stopping)

    def raise_if_lost(self) -> None:
        if self.is_lost:
            raise ConflictError(f"the lease {self.name!r} was lost; stop its work, and acquire it again")

    def renew(self, asked: float) -> None:
        """Restart the timer from `asked`, the time of the renewal request. An expired lease stays expired."""
        if self.left:
            self.renewed_at = max(self.renewed_at, asked)

    def lose(self) -> None:
        self._is_released = False
        self.over = True

    def note_refused_commit(self) -> None:
        if not self.over:  # A commit after the release does not turn that release into a loss.
            self.lose()

    def release(self) -> None:
        """End the term. A lease that has already expired still counts as lost."""
        self._is_released = self.left > 0
        self.over = True

    def enter_block(self, is_in_use: Callable[[], bool]) -> None:
        """Add the term to the context. A block that is never left counts only for as long as `is_in_use()` is true."""
        self.is_in_block = is_in_use
        HELD_LEASES.set((*get_held_leases(), self))

    def leave_block(self) -> None:
        self.is_in_block = lambda: False
        # `reset` would fail if another context has entered the block.
        HELD_LEASES.set(tuple(term for term in HELD_LEASES.get() if term is not self))


HELD_LEASES = ContextVar[tuple[LeaseTerm, ...]]("mesh_storage.held_leases", default=())
"""The leases whose blocks were entered in this context. Read it with `get_held_leases`.

It contains terms, because a reference to an abandoned lease would keep that lease renewed forever.
"""


def get_held_leases() -> tuple[LeaseTerm, ...]:
    """Return the leases whose blocks, or whose `work`, enclose the caller.

    The variable may also list blocks that have ended, if a task has copied it or another context has left the block.
    """
    return tuple(term for term in HELD_LEASES.get() if term.is_in_block())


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
