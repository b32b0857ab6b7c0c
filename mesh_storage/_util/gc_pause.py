"""Pause the garbage collector while a server shuts down.

Closing thousands of connections triggers collections that visit every waiting call, and whatever they free ends with
the process anyway. With 9,000 long polls, they lengthened a shutdown from about 2 s to almost 4 s.
"""

import gc
import threading
from contextlib import suppress

from mesh_storage._util.fork_safety import renew_after_fork

_SHUTDOWN_S = 10.0
"""The length of the pause. A process that outlives the signal must not stay without a garbage collector."""


class _Pause:
    def __init__(self) -> None:
        self._is_paused = False
        renew_after_fork(self)

    def after_fork(self) -> None:
        """End the pause in a forked child, in which the timer does not run."""
        self.end()

    def begin(self) -> None:
        if not gc.isenabled():  # The application has disabled it, or an earlier signal has.
            return
        self._is_paused = True
        gc.disable()
        timer = threading.Timer(_SHUTDOWN_S, self.end)
        timer.daemon = True
        with suppress(RuntimeError):  # Python starts no thread while it exits.
            timer.start()

    def end(self) -> None:
        if self._is_paused:
            self._is_paused = False
            gc.enable()


shutdown_pause = _Pause()
