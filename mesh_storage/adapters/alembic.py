"""Alembic's undocumented names and their fallbacks. Importing this module does not import Alembic."""

import sys
import threading
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

_ENVIRONMENT_LOCK = threading.RLock()
"""Alembic's `context` and `op` are global, so without this lock a thread could modify another thread's database."""


def get_options(migration: Any) -> Mapping[str, Any]:
    """Return the arguments that the command and `context.configure` have passed to a `MigrationContext`."""
    return migration.opts if hasattr(migration, "opts") else migration.environment_context.context_opts  # type: ignore[no-any-return]


def get_command(migration: Any) -> str:
    """Return the name of the running function of `alembic.command`, or of a custom command's callback."""
    options = get_options(migration)
    builtins = (value for value in options.values() if getattr(value, "__module__", None) == "alembic.command")
    callback: Any = next(builtins, None)
    return str(callback.__qualname__.partition(".")[0] if callback else getattr(options.get("fn"), "__name__", ""))


def is_offline() -> bool:
    """Return whether `op` writes a script. Unlike `is_offline_mode`, this also works without an `env.py`."""
    from alembic import context, op

    return op.get_context().as_sql if hasattr(op.get_context(), "as_sql") else context.is_offline_mode()


def call_before_comparing(hook: Callable[[Any], None]) -> None:
    """Make autogenerate pass its `AutogenContext` to `hook` before it compares a PostgreSQL database."""
    comparators = sys.modules["alembic.autogenerate"].comparators

    def compare(context: Any, *arguments: Any) -> None:
        hook(context)
        # Before Alembic 1.18, dialect-specific comparators replace the default comparators.
        if "alembic.runtime.plugins" not in sys.modules:
            comparators.dispatch("schema")(context, *arguments)

    comparators.dispatch_for("schema", qualifier="postgresql")(compare)


def add_object_filter(context: Any, include: Callable[..., bool]) -> None:
    """Hide objects from all later comparators of an `AutogenContext`, including third-party comparators."""
    run_others = context.run_object_filters

    def run_filters(object_: object, name: object, type_: str, reflected: object, compare_to: object) -> bool:
        return all(accepts(object_, name, type_, reflected, compare_to) for accepts in (run_others, include))

    context.run_object_filters = context.run_filters = run_filters


@contextmanager
def nested_in(migration: Any) -> Generator[None]:
    """Allow the block to run another Alembic command, and then restore the environment of a `MigrationContext`.

    No other thread can enter an Alembic environment while the block runs. Another thread could otherwise end up waiting
    for a migration lock that the current thread holds.
    """
    from alembic import context
    from alembic.runtime.environment import EnvironmentContext

    if (environment := getattr(migration, "environment_context", None)) is None:
        environment = EnvironmentContext(context.config, **{**get_options(migration), "script": context.script})
    with _ENVIRONMENT_LOCK:
        try:
            yield
        finally:
            environment.__enter__()
            _ENVIRONMENT_LOCK.release()  # Release the extra lock acquisition made by `environment.__enter__()`.


def serialize_environments() -> None:
    """Patch Alembic so that only one thread at a time is inside an environment. The lock is reentrant."""
    environment = sys.modules["alembic.runtime.environment"].EnvironmentContext
    enter = environment.__enter__
    leave = environment.__exit__

    def wait_and_enter(context: Any) -> Any:
        _ENVIRONMENT_LOCK.acquire()
        return enter(context)

    def exit_and_unlock(context: Any, *arguments: Any) -> None:
        try:
            leave(context, *arguments)
        finally:
            # The lock is not held if the Alembic environment was entered before this module was imported.
            with suppress(RuntimeError):
                _ENVIRONMENT_LOCK.release()

    environment.__enter__ = wait_and_enter
    environment.__exit__ = exit_and_unlock
