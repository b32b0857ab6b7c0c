"""End the watches in the threads that a leader's `work` waits for, which do not inherit its lease.

A thread gets no context variables from the code that starts it or gives it a job, and Python does not record who that
was. The first sync `lead` therefore wraps `Thread.start` and `ThreadPoolExecutor.submit`, as tracers do. The wrappers
note which threads work for a leader, and pass all other calls on unchanged.
"""

import math
import threading
from collections.abc import Callable, Generator
from concurrent import futures
from contextlib import contextmanager
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary

from mesh_storage._features.kv.timing import LeaseTerm
from mesh_storage._util.clock import now
from mesh_storage.errors import ConflictError

_PATIENCE_S = 2.0
"""How long `work` may take to return while the server is reachable. That is longer than the pause between retries."""

type _Terms = tuple[LeaseTerm, ...]

_served_terms = WeakKeyDictionary[threading.Thread, _Terms]()
"""The terms of the leaders for which each thread works. There are several if one `lead` runs inside another."""


@contextmanager
def track_helpers(term: LeaseTerm) -> Generator[None]:
    """Note the threads that the block starts, and the jobs that it submits to a thread pool, as helpers of a leader."""
    _wrap_start_and_submit()
    with _serve((*_get_served_terms(), term)):
        yield


class Owners:
    """The leaders for which the current thread works, and which may therefore be waiting for a watch that it begins."""

    def __init__(self) -> None:
        self._terms = _get_served_terms()
        self._blocked_since = math.inf

    def __bool__(self) -> bool:
        return bool(self._terms)

    def note_outage(self) -> None:
        """Restart the timer, because `work` may be retrying a write, and then ends by itself after the outage."""
        self._blocked_since = math.inf

    def find_blocked(self) -> LeaseTerm | None:
        """Return the lease of a leader whose `work` has failed to return in time after a loss or a stop."""
        ending = next((term for term in self._terms if term.is_ending_work), None)
        self._blocked_since = math.inf if ending is None else min(self._blocked_since, now())
        return ending if now() - self._blocked_since >= _PATIENCE_S else None

    def raise_if_blocked(self) -> None:
        if (term := self.find_blocked()) is not None:
            raise ConflictError(
                f"the lease {term.name!r} was lost or stopped, and its `work`, which has started this watch in another "
                "thread, has not returned; if the watch is unrelated, start it outside `work`"
            )


def _get_served_terms() -> _Terms:
    """Return the terms for which the current thread works. A helper may outlive the `work` that has started it."""
    return tuple(term for term in _served_terms.get(threading.current_thread(), ()) if term.is_in_block())


@contextmanager
def _serve(terms: _Terms) -> Generator[None]:
    thread = threading.current_thread()
    previous = _served_terms.get(thread, ())
    try:
        _served_terms[thread] = terms
        yield
    finally:
        _served_terms[thread] = previous


@cache
def _wrap_start_and_submit() -> None:
    start = threading.Thread.start
    submit: Callable[..., Any] = futures.ThreadPoolExecutor.submit

    @wraps(start)
    def start_helper(thread: threading.Thread) -> None:
        if terms := _get_served_terms():
            _served_terms.setdefault(thread, terms)
        start(thread)

    @wraps(submit)
    def submit_job(executor: futures.ThreadPoolExecutor, job: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        terms = _get_served_terms()
        if not terms or isinstance(executor, futures.InterpreterPoolExecutor):  # Such a pool has to pickle its jobs.
            return submit(executor, job, *args, **kwargs)

        def run_job() -> Any:
            with _serve(terms):
                return job(*args, **kwargs)

        with _serve(()):  # The pool may start a thread now, which later runs the jobs of other callers too.
            return submit(executor, run_job)

    setattr(threading.Thread, "start", start_helper)  # noqa: B010 - type checkers reject an assignment to a method
    setattr(futures.ThreadPoolExecutor, "submit", submit_job)  # noqa: B010
