"""Make full garbage collections rare while many long polls are waiting.

A full collection visits every waiting call, which takes about 0.7 s for 90,000 calls, or 3 s for 19,000 WebSockets.
Python starts one when enough objects have grown old. The timers and futures of waiting calls do that all the time,
although they leave no garbage, and a process once spent 60% of its time in collections that freed almost nothing. This
module therefore waits until the memory in use has really grown.
"""

import gc
import math
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from mesh_storage._util import clock
from mesh_storage._util.fork_safety import renew_after_fork

_DEFAULT = 10
"""CPython's number of middle-generation collections per full collection."""
_POSTPONED = 100_000
_MIN_CALLS = 1000
"""Behind HTTP, each call keeps a whole request alive. With 5,000 calls, full collections took 0.65 s every 4 s."""
_GROWTH = 2
_LONGEST_DELAY_S = 600.0
"""Garbage that consists of a few large objects hardly adds to the number of memory blocks."""
_SHUTDOWN_S = 10.0
_CHECK_INTERVAL_S = 2.0
"""Counting the memory blocks takes milliseconds in a large process."""


class _Pacer:
    def __init__(self) -> None:
        self._crowded: set[object] = set()
        self._threshold = _DEFAULT
        self._next_check = -math.inf
        self._collections = -1
        self._block_limit = 0
        self._deadline = -math.inf
        self._is_paused = False
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Forget the calls of the parent process, and its pause, whose timer does not run in the child."""
        self._resume()
        for owner in [*self._crowded]:
            self.note_waiting(owner, 0)

    def pause_for_shutdown(self) -> None:
        """Stop all automatic collections for a while. Whatever they would free ends with the process anyway."""
        if gc.isenabled():
            self._is_paused = True
            gc.disable()
            _call_after_shutdown(self._resume)

    def _resume(self) -> None:
        if self._is_paused:
            self._is_paused = False
            gc.enable()

    def note_shutdown(self, owner: object) -> None:
        """Forget an owner's calls a little later, because a full collection would delay its shutdown."""
        if owner in self._crowded:
            _call_after_shutdown(partial(self.note_waiting, owner, 0))

    def note_waiting(self, owner: object, calls: int) -> None:
        """Record an owner's number of waiting calls. A threshold that the application has set is left alone."""
        if calls >= _MIN_CALLS:
            if owner in self._crowded and self._threshold == _POSTPONED and clock.now() < self._next_check:
                return
            self._crowded.add(owner)
        elif owner in self._crowded:
            self._crowded.discard(owner)
        else:
            return
        young, middle, full = gc.get_threshold()
        if full == self._threshold:
            self._threshold = _POSTPONED if self._crowded and not self._is_collection_due() else _DEFAULT
            gc.set_threshold(young, middle, self._threshold)

    def _is_collection_due(self) -> bool:
        now = clock.now()
        self._next_check = now + _CHECK_INTERVAL_S
        if (collections := gc.get_stats()[-1]["collections"]) != self._collections:
            self._collections = collections
            self._block_limit = _GROWTH * sys.getallocatedblocks()
            self._deadline = now + _LONGEST_DELAY_S
        elif now < self._deadline and sys.getallocatedblocks() > self._block_limit:
            self._deadline = now
        return now >= self._deadline


def _call_after_shutdown(function: Callable[[], None]) -> None:
    timer = threading.Timer(_SHUTDOWN_S, function)
    timer.daemon = True
    with suppress(RuntimeError):  # Python starts no thread while it exits.
        timer.start()


_pacer = _Pacer()
note_waiting = _pacer.note_waiting
note_shutdown = _pacer.note_shutdown
pause_for_shutdown = _pacer.pause_for_shutdown
