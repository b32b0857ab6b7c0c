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
from types import FrameType
from typing import Any

_LOCK = threading.RLock()
_replaced: list[Any] = []
"""The values of `EnvironmentContext.__enter__` before each acquisition of the lock. The first is Alembic's own."""
_waiting: set[int] = set()
"""The threads that are waiting for the lock."""
_POLL_INTERVAL_S = 0.05
_WAIT_IN_ENV_PY_S = 10


@contextmanager
def lock_environments() -> Generator[None]:
    """Let the block run an Alembic command, after the commands that other threads have already started."""
    with _excluding_other_threads():
        _wait_for_other_commands()
        yield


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
    _wait_for_other_commands()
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

    _waiting.add(threading.get_ident())
    with _LOCK:
        _waiting.discard(threading.get_ident())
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


def _wait_for_other_commands() -> None:
    """With the lock held, wait until each command of another thread has ended or is waiting for the lock.

    A command that started before the lock was taken may be reading `context`, and only its thread's stack shows it.
    """
    from alembic.runtime.migration import MigrationContext
    from alembic.script import ScriptDirectory

    run_env = ScriptDirectory.run_env.__code__
    run_revisions = MigrationContext.run_migrations.__code__
    # Another `env.py` may be waiting for a lock that this one has taken, so wait without a limit only for revisions.
    deadline = math.inf if _find_script() is None else time.monotonic() + _WAIT_IN_ENV_PY_S

    def is_busy(frame: FrameType) -> bool:
        in_command = frame.f_globals.get("__name__") == "alembic.command" or frame.f_code is run_env
        return frame.f_code is run_revisions or (in_command and time.monotonic() < deadline)

    while True:
        ignored = {threading.get_ident(), *_waiting}
        stacks = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
        tops = [top for thread, top in stacks.items() if thread not in ignored]
        if not any(is_busy(frame) for top in tops for frame, _ in traceback.walk_stack(top)):
            return
        time.sleep(_POLL_INTERVAL_S)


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
