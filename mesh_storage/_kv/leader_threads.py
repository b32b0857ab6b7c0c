"""End the watches in the threads that a leader's `work` has started, which do not inherit its lease.

Python does not record which thread has started another. A watch therefore counts as a helper of each `work` during
which it began, if its thread is younger than that call of `lead`. Because this is a guess, such a watch is ended only
if `work` should have returned, but has not.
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

_running: set[RunningWork] = set()


class RunningWork:
    """One call of a leader's `work`."""

    def __init__(self, term: LeaseTerm, older_threads: frozenset[threading.Thread]) -> None:
        self.term = term
        self.older_threads = older_threads
        self.was_interrupted = False
        """Whether a watch was ended that may belong to this call. Its return then does not mean that it is done."""

    def note_interruption(self) -> None:
        self.was_interrupted = True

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
        thread = threading.current_thread()
        self._calls = [call for call in _running.copy() if thread not in call.older_threads]
        self._blocked_since = math.inf

    def __bool__(self) -> bool:
        return bool(self._calls)

    def note_outage(self) -> None:
        """Restart the timer, because `work` may be retrying a write, and then ends by itself after the outage."""
        self._blocked_since = math.inf

    def find_blocked(self) -> LeaseTerm | None:
        """Return the lease of a call that has failed to return in time after a loss or a stop."""
        term = next((call.term for call in self._calls if call.term.is_ending_work), None)
        if term is None:
            self._blocked_since = math.inf
            return None
        self._blocked_since = min(self._blocked_since, now())
        return term if now() - self._blocked_since >= _PATIENCE_S else None

    def raise_if_blocked(self) -> None:
        if (term := self.find_blocked()) is not None:
            for call in self._calls:
                call.note_interruption()
            raise ConflictError(
                f"the lease {term.name!r} was lost or stopped, and its `work` seems to wait for this watch; if the "
                "watch is unrelated, start its thread before `lead`"
            )
