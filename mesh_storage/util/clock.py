"""The monotonic clock used for all waits, lease times and ages in this process.

The clock cannot be set or frozen. Test tools that freeze time replace the functions of `time` in every module that
references them, but they do not find a function that is wrapped in a `partial`.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

now: Callable[[], float]
"""Returns the current monotonic time in seconds."""
if sys.platform == "linux":
    # CLOCK_BOOTTIME keeps running while the machine is suspended.
    now = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
else:
    now = partial(time.monotonic)
