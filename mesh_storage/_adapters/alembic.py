"""Alembic's undocumented names and their fallbacks. Importing this module does not import Alembic."""

import sys
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any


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


def has_plugins() -> bool:
    """Return whether the installed Alembic loads plugins, which it does since 1.18."""
    spec = find_spec("alembic")
    return spec is None or spec.origin is None or (Path(spec.origin).parent / "runtime" / "plugins.py").exists()


def call_before_comparing(hook: Callable[[Any], None]) -> None:
    """Make autogenerate pass its `AutogenContext` to `hook` before it compares a PostgreSQL database."""
    from alembic import autogenerate

    comparators: Any = autogenerate.comparators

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
