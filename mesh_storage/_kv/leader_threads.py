"""End the watches in the threads that a leader's `work` waits for, which do not inherit its lease.

Python does not record which thread has started another, or has given it a job. A watch therefore counts as a helper of
each `work` during which it began. Because this is a guess, such a watch is ended only if `work` should have returned,
but has not.
"""

import math
import threading
from collections.abc import Generator
from contextlib import contextmanager

from mesh_storage._kv.timing import LeaseTerm
from mesh_storage._util.clock import now
from mesh_storage.errors import ConflictError

_PATIENCE_S = 2.0
"""How long `work` may take to return while the server is reachable. That is longer than the pause between retries."""
_PATIENCE_FOR_OLDER_S = 4.0
"""A thread that is older than `lead`, such as that of an executor, is less likely to be the cause."""
_REACTION_S = 1.0

_running: set[RunningWork] = set()


class RunningWork:
    """One call of a leader's `work`."""

    def __init__(self, term: LeaseTerm, older_threads: frozenset[threading.Thread]) -> None:
        self.term = term
        self.older_threads = older_threads
        self._interrupted_at = -math.inf

    def note_interruption(self) -> None:
        self._interrupted_at = now()

    def was_just_interrupted(self) -> bool:
        """Return whether this call may have returned only because another leader has ended one of its watches."""
        return now() - self._interrupted_at < _REACTION_S

    @contextmanager
    def registered(self) -> Generator[None]:
        try:
            _running.add(self)
            yield
        finally:
            _running.discard(self)


class PossibleOwners:
    """The calls of `work` that may be waiting for a watch which begins in the current thread."""

    def __init__(self) -> None:
        self._thread = threading.current_thread()
        self._calls = [] if self._thread is threading.main_thread() else [*_running.copy()]
        self._blocked_since = math.inf

    def __bool__(self) -> bool:
        return bool(self._calls)

    def note_outage(self) -> None:
        """Restart the timer, because `work` may be retrying a write, and then ends by itself after the outage."""
        self._blocked_since = math.inf

    def find_blocked(self) -> LeaseTerm | None:
        """Return the lease of a call that has failed to return in time after a loss or a stop."""
        ending = [call for call in self._calls if call.term.is_ending_work]
        self._blocked_since = min(self._blocked_since, now()) if ending else math.inf
        waited = now() - self._blocked_since
        return next((call.term for call in ending if waited >= self._choose_patience(call)), None)

    def _choose_patience(self, call: RunningWork) -> float:
        if self._thread not in call.older_threads:
            return _PATIENCE_S
        return _PATIENCE_FOR_OLDER_S if call.term.is_lost else math.inf  # A stop may rightly take long.

    def raise_if_blocked(self) -> None:
        if (term := self.find_blocked()) is not None:
            for call in self._calls:
                call.note_interruption()
            raise ConflictError(
                f"the lease {term.name!r} was lost or stopped, and its `work` seems to wait for this watch; if the "
                "watch is unrelated, begin it before `lead`, or start it again"
            )
