"""Keep pickles compatible between releases, although the pickled classes have moved to other modules.

A pickle names each class by its module. Pickles of earlier releases name modules that no longer exist, so this module
registers placeholders under the old names. New pickles use only paths that earlier releases can load.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import TypeVar

C = TypeVar("C", bound=type)

FORMER_PACKAGE = "mesh_storage.statements"
_FORMER_MODULES = {
    "statements.changes": ("_features.changefeed.types", "Batch", "Change"),
    "statements.deliveries": ("_features.messaging.types", "Backlog", "Delivery"),
    "statements.hard_state": ("_features.raft.types", "HardState", "Snapshot"),
    "statements.mirrored": ("_features.changefeed.mirror_view", "Snapshot"),
    "statements.outcomes": ("_features.messaging.sql.outcomes", "Result"),
    "statements.pages": ("_mapping.pagination", "Page"),
    "statements.removal": ("_features.retention_sql", "Maintained"),
    "postgres.types.value_size": ("_postgres.types.value_size", "CallTooLargeError"),
    "util.redaction": ("_util.redaction", "Secret"),
}
"""Maps each removed module to its replacement and to the class names that old pickles may refer to."""
SOURCE_MODULES: dict[type, str] = {}
"""The module that defines each class whose `__module__` was replaced by `pickled_in`."""


def register_former_modules() -> None:
    """Make the removed modules importable as placeholders.

    A placeholder imports the replacement module only when one of its classes is accessed.
    """
    for former, (current, *classes) in _FORMER_MODULES.items():
        module = _add_placeholder(f"mesh_storage.{former}")
        vars(module)["__getattr__"] = partial(_find_class, module.__name__, current, classes)


def _add_placeholder(name: str) -> ModuleType:
    if name not in sys.modules:
        module = sys.modules[name] = ModuleType(name)
        module.__path__ = []
        parent, _, child = name.rpartition(".")
        if parent != "mesh_storage":
            setattr(_add_placeholder(parent), child, module)
    return sys.modules[name]


def pickled_in(module: str = "mesh_storage") -> Callable[[C], C]:
    """Return a class decorator that sets `__module__`, so that pickles refer to the class through `module`.

    The class must not use postponed annotations, because libraries such as pydantic would resolve them in `module`.
    `inspect.getsource` cannot find a decorated class. `SOURCE_MODULES` records the module that really defines the
    class.
    """

    def decorate(cls: C) -> C:
        SOURCE_MODULES[cls], cls.__module__ = cls.__module__, module
        return cls

    return decorate


def _find_class(former: str, current: str, classes: list[str], name: str) -> object:
    if name not in classes:
        raise AttributeError(f"module {former!r} has no attribute {name!r}")
    return getattr(import_module(f"mesh_storage.{current}"), name)
