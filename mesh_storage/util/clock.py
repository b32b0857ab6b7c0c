"""The clock of this process, by which everything waits and leases and ages are counted.

Nobody sets it or makes it stand still. Tests of a service that freeze the time do so by replacing the functions of
`time`, in every module that has one; what is in a `partial` they do not find.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

now: Callable[[], float]
"""Returns seconds."""
if sys.platform == "linux":
    now = partial(time.clock_gettime, time.CLOCK_BOOTTIME)  # it goes on while the machine is suspended
else:
    now = partial(time.monotonic)
