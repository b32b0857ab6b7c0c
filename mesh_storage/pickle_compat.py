"""Keep pickles compatible between releases, although the pickled classes have moved to other modules.

A pickle names each class by its module. Pickles of earlier releases name modules under `mesh_storage.statements`, which
no longer exists, so this module provides stand-ins for them. New pickles use only paths that earlier releases can load.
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
"""For each former module, the current module and the classes that pickles may name."""
SOURCE_MODULES: dict[type, str] = {}
"""The module that defines each class whose `__module__` was replaced by `pickled_in`."""


def register_former_modules() -> None:
    """Make the former modules importable. Each stand-in imports the current module only when a class is looked up."""
    package = sys.modules[FORMER_PACKAGE] = ModuleType(FORMER_PACKAGE)
    package.__path__ = []
    for name, (current, *classes) in _FORMER_MODULES.items():
        module = ModuleType(f"{FORMER_PACKAGE}.{name}")
        vars(module)["__getattr__"] = partial(_find_class, module.__name__, current, classes)
        vars(package)[name] = sys.modules[module.__name__] = module


def pickled_in(module: str = "mesh_storage") -> Callable[[C], C]:
    """Return a class decorator that makes pickles name the class in `module`.

    The class must not use postponed annotations, because libraries such as pydantic would resolve them in `module`.
    `inspect.getsource` cannot find such a class; `SOURCE_MODULES` has the module that defines it.
    """

    def decorate(cls: C) -> C:
        SOURCE_MODULES[cls], cls.__module__ = cls.__module__, module
        return cls

    return decorate


def _find_class(former: str, current: str, classes: list[str], name: str) -> object:
    if name not in classes:
        raise AttributeError(f"module {former!r} has no attribute {name!r}")
    return getattr(import_module(f"mesh_storage.{current}"), name)
