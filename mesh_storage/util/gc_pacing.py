"""Make full garbage collections rarer while many long polls are waiting.

A full collection visits every waiting call, which takes about 0.7 s for 90,000 calls. The calls that arrive during that
pause allocate enough objects to trigger the next full collection. A process in this cycle spent 60% of its time in full
collections and never recovered, although they freed almost nothing.
"""

from __future__ import annotations

import gc

_DEFAULT = 10
"""CPython's number of middle-generation collections per full collection."""
_MIN_CALLS = 1000
"""Behind HTTP, each call keeps a whole request alive. With 5,000 calls, full collections took 0.65 s every 4 s."""
_STEP = 10_000
_PER_STEP = 250
"""With this factor, a full collection runs about every five minutes in the fleet benchmark."""


class _Pacer:
    def __init__(self) -> None:
        self._waiting: dict[object, int] = {}
        self._threshold = _DEFAULT

    def note_waiting(self, owner: object, calls: int) -> None:
        """Record an owner's number of waiting calls. A threshold that the application has set is left alone."""
        if calls >= _MIN_CALLS:
            self._waiting[owner] = calls
        elif self._waiting.pop(owner, None) is None:
            return
        young, middle, full = gc.get_threshold()
        if full == self._threshold:
            total = sum(self._waiting.copy().values())
            self._threshold = max(1, total // _STEP) * _PER_STEP if total else _DEFAULT
            gc.set_threshold(young, middle, self._threshold)


note_waiting = _Pacer().note_waiting
