"""Keep pickles compatible between releases, although the pickled classes have moved to other modules.

A pickle names each class by its module. Pickles of earlier releases name modules under `mesh_storage.statements`, which
no longer exists, so this module registers placeholder modules under the old names. New pickles use only paths that
earlier releases can load.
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
    "changes": ("changefeed.types", "Batch", "Change"),
    "deliveries": ("messaging.types", "Backlog", "Delivery"),
    "hard_state": ("raft.types", "HardState", "Snapshot"),
    "mirrored": ("changefeed.mirror_view", "Snapshot"),
    "outcomes": ("messaging.sql.outcomes", "Result"),
    "pages": ("tables.pagination", "Page"),
    "removal": ("retention_sql", "Maintained"),
}
"""Maps each removed module to its replacement and to the class names that old pickles may refer to."""
SOURCE_MODULES: dict[type, str] = {}
"""The module that defines each class whose `__module__` was replaced by `pickled_in`."""


def register_former_modules() -> None:
    """Make the removed modules importable as placeholders.

    A placeholder imports the replacement module only when one of its classes is accessed.
    """
    package = sys.modules[FORMER_PACKAGE] = ModuleType(FORMER_PACKAGE)
    package.__path__ = []
    for name, (current, *classes) in _FORMER_MODULES.items():
        module = ModuleType(f"{FORMER_PACKAGE}.{name}")
        vars(module)["__getattr__"] = partial(_find_class, module.__name__, current, classes)
        vars(package)[name] = sys.modules[module.__name__] = module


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
