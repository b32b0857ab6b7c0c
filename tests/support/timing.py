"""Helpers that keep tests of timeouts and time limits reliable on a busy machine.

Prefer an event or a count to a limit on elapsed time. If the time is the promise under test, use `assert_best_time`.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps

from mesh_storage import MeshStorage

ATTEMPTS = 5


def measure(work: Callable[[], object]) -> float:
    """Run `work`, and return its duration in seconds."""
    begun = time.monotonic()
    work()
    return time.monotonic() - begun


def assert_best_time(limit: float, attempt: Callable[[], float]) -> None:
    """Repeat `attempt` until it returns fewer than `limit` seconds. An attempt that raises is not repeated.

    Other processes delay only some attempts, whereas a wait in the library delays all of them.
    """
    durations = [attempt()]
    while durations[-1] >= limit and len(durations) < ATTEMPTS:
        durations.append(attempt())
    assert durations[-1] < limit, f"no attempt took less than {limit} s: {durations}"


class TooSlowError(AssertionError):
    """A block of `within` exceeded its limit."""


@contextmanager
def within(limit: float) -> Iterator[None]:
    """Limit the duration of a block, in a test that is decorated with `repeat_if_slow`."""
    begun = time.monotonic()
    yield
    if (seconds := time.monotonic() - begun) >= limit:
        raise TooSlowError(f"the block took {seconds:.2f} s, but its limit is {limit} s")


def repeat_if_slow(test):
    """Like `assert_best_time`, but repeat the whole test, so that each attempt meets a new fault."""

    @wraps(test)
    def repeat(*args, **kwargs):
        for _ in range(ATTEMPTS - 1):
            with suppress(TooSlowError):
                return test(*args, **kwargs)
        return test(*args, **kwargs)

    return repeat


def warm_up(storage: MeshStorage, connections: int = 1) -> None:
    """Open pooled connections, so that a short timeout does not expire before the step that it is meant for."""
    with ExitStack() as stack:
        for _ in range(connections):
            stack.enter_context(storage.begin()).state.find("warm-up")
