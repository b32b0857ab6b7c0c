"""Make full garbage collections rarer while many long polls are waiting.

A full collection visits every waiting call, which takes about 0.7 s for 90,000 calls. The calls that arrive during that
pause allocate enough objects to trigger the next full collection. A process in this cycle spent 60% of its time in full
collections and never recovered, although they freed almost nothing.
"""

from __future__ import annotations

import gc

_DEFAULT = 10
"""CPython's number of middle-generation collections per full collection."""
_STEP = 10_000
_PER_STEP = 250
"""With this factor, a full collection runs about every five minutes in the fleet benchmark."""


class _Pacer:
    def __init__(self) -> None:
        self._waiting: dict[object, int] = {}
        self._threshold = _DEFAULT

    def note_waiting(self, owner: object, calls: int) -> None:
        """Record an owner's number of waiting calls. A threshold that the application has set is left alone."""
        if calls >= _STEP:
            self._waiting[owner] = calls
        elif self._waiting.pop(owner, None) is None:
            return
        young, middle, full = gc.get_threshold()
        if full == self._threshold:
            self._threshold = sum(self._waiting.copy().values()) // _STEP * _PER_STEP or _DEFAULT
            gc.set_threshold(young, middle, self._threshold)


note_waiting = _Pacer().note_waiting
