"""Keep other threads out of Alembic while the library uses it.

Alembic's `context` and `op` are global, so without a lock, one thread could modify another thread's database.
"""

from __future__ import annotations

import gc
import inspect
import math
import sys
import threading
import time
import traceback
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from typing import Any

_LOCK = threading.RLock()
_replaced: list[Any] = []
"""The values of `EnvironmentContext.__enter__` before each acquisition of the lock. The first is Alembic's own."""
_COMMAND_MODULES = ("alembic.command", "alembic.script.base", "env_py")
"""The modules on the stack of a running command. In `run_sync`, the stack begins in `env.py`."""
_POLL_INTERVAL_S = 0.05
_WAIT_IN_ENV_PY_S = 10
"""How long an `env.py` waits for another one to start its revisions. The other may need a lock that the first holds."""


@contextmanager
def lock_environments() -> Generator[None]:
    """Let the block run an Alembic command, after the commands that other threads have already started."""
    deadline = math.inf if _find_script() is None else time.monotonic() + _WAIT_IN_ENV_PY_S
    while True:
        with _excluding_other_threads():
            if not _must_wait(deadline):
                yield
                return
        # Wait without the lock, because the other command may depend on a third thread that needs it.
        time.sleep(_POLL_INTERVAL_S)


def claim_environment(context: Any) -> Any:
    """From an `env.py`, take the lock until the command ends, and return this thread's replacement for `context`."""
    from alembic.runtime.environment import EnvironmentContext

    if (script := _find_script()) is None:
        return context
    environment = getattr(context, "_proxy", None)
    if environment is None or environment.script is not script:
        # Another thread started a command at the same moment, and has replaced Alembic's only visible reference.
        environments = (item for item in gc.get_objects() if type(item) is EnvironmentContext)
        environment = next(item for item in environments if getattr(item, "script", None) is script)
    _lock_until_exit(environment)
    deadline = time.monotonic() + _WAIT_IN_ENV_PY_S
    while _must_wait(deadline):
        time.sleep(_POLL_INTERVAL_S)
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
        _replaced.append(EnvironmentContext.__enter__)
        type.__setattr__(EnvironmentContext, "__enter__", _wait_and_enter)
        try:
            yield
        finally:
            type.__setattr__(EnvironmentContext, "__enter__", _replaced.pop())


def _wait_and_enter(environment: Any) -> Any:
    with _excluding_other_threads():
        _lock_until_exit(environment)
        return _replaced[0](environment)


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


def _must_wait(deadline: float) -> bool:
    """Return whether another thread is running a command. After the deadline, only running revisions count.

    The caller holds the lock. A command that started earlier may still read `context`, and only its stack shows it.
    """
    from alembic.runtime.migration import MigrationContext

    if len(_replaced) > 1:  # This thread has already waited, when it first took the lock.
        return False
    stacks = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
    # A thread whose innermost frame is in this module is this thread, or else is waiting for the lock.
    tops = [top for top in stacks.values() if top.f_globals is not globals()]
    frames = [frame for top in tops for frame, _ in traceback.walk_stack(top)]
    if any(frame.f_code is MigrationContext.run_migrations.__code__ for frame in frames):
        return True
    return time.monotonic() < deadline and any(frame.f_globals.get("__name__") in _COMMAND_MODULES for frame in frames)


def _find_script() -> object:
    """Return the `ScriptDirectory` whose `env.py` this thread is running, if any."""
    from alembic.script import ScriptDirectory

    tops = [inspect.currentframe()]
    # The stack of a function in `run_sync` ends at its greenlet.
    caller = sys.modules["greenlet"].getcurrent() if "greenlet" in sys.modules else None
    while caller is not None and (caller := caller.parent) is not None:
        tops.append(caller.gr_frame)
    frames = (frame for top in filter(None, tops) for frame, _ in traceback.walk_stack(top))
    return next((frame.f_locals["self"] for frame in frames if frame.f_code is ScriptDirectory.run_env.__code__), None)
