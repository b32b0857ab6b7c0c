"""Keep other threads out of Alembic while the library uses it.

Alembic's `context` and `op` are global, so without a lock, one thread could modify another thread's database.
"""

from __future__ import annotations

import gc
import inspect
import sys
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from types import FrameType
from typing import Any

_LOCK = threading.RLock()
_POLL_INTERVAL_S = 0.05


@contextmanager
def lock_environments() -> Generator[None]:
    """Let the block run an Alembic command, after the commands that other threads have already started."""
    if _find_script(inspect.currentframe()) is None:
        # A plain env.py takes no lock, so only its thread's stack shows that it is running.
        while any(map(_find_script, sys._current_frames().values())):  # pyright: ignore[reportPrivateUsage]
            time.sleep(_POLL_INTERVAL_S)
    with _excluding_other_threads():
        yield


def claim_environment(context: Any) -> Any:
    """From an `env.py`, take the lock until the command ends, and return this thread's replacement for `context`."""
    from alembic.runtime.environment import EnvironmentContext

    if (script := _find_script(inspect.currentframe())) is None:
        return context
    environment = getattr(context, "_proxy", None)
    if environment is None or environment.script is not script:
        # Another thread started a command at the same moment, and has replaced Alembic's only visible reference.
        environments = (item for item in gc.get_objects() if type(item) is EnvironmentContext)
        environment = next(item for item in environments if getattr(item, "script", None) is script)
    _lock_until_exit(environment)
    return environment.__enter__()


@contextmanager
def nested_in(environment: Any) -> Generator[None]:
    """Allow the block to run another Alembic command, and then make an `EnvironmentContext` active again."""
    # Without the lock, another thread could take Alembic, and then wait for a migration lock that this thread holds.
    environment = getattr(environment, "_proxy", environment)
    with _excluding_other_threads():
        try:
            yield
        finally:
            environment.__enter__()


@contextmanager
def _excluding_other_threads() -> Generator[None]:
    """Hold the lock, and meanwhile make every environment that is entered wait for it."""
    from alembic.runtime.environment import EnvironmentContext

    with _LOCK:
        enter = EnvironmentContext.__enter__

        def wait_and_enter(environment: Any) -> Any:
            _lock_until_exit(environment)
            return enter(environment)

        type.__setattr__(EnvironmentContext, "__enter__", wait_and_enter)
        try:
            yield
        finally:
            type.__setattr__(EnvironmentContext, "__enter__", enter)


def _lock_until_exit(environment: Any) -> None:
    """Take the lock for an environment. Its `__exit__` is already bound, so hook the method that it calls."""
    if "_remove_proxy" in vars(environment) or not hasattr(environment, "_remove_proxy"):
        return
    lock = ExitStack()
    lock.enter_context(_excluding_other_threads())

    def remove_and_unlock() -> None:
        with lock:
            environment.__enter__()  # The removal fails if another environment has already removed the globals.
            del environment._remove_proxy
            environment._remove_proxy()

    environment._remove_proxy = remove_and_unlock


def _find_script(frame: FrameType | None) -> object:
    """Return the `ScriptDirectory` whose `env.py` is running in a call stack, if any."""
    from alembic.script import ScriptDirectory

    while frame is not None and frame.f_code is not ScriptDirectory.run_env.__code__:
        frame = frame.f_back
    return frame and frame.f_locals["self"]
