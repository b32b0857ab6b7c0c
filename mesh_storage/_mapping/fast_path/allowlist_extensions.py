"""The global listeners and Session methods of other libraries that are known to leave a model alone.

They are recognized by name, so that the libraries need not be installed. An unrecognized listener requires a Session.
tests/mapping/extension_cases.py compares each entry with a Session, and fails if a library renames what is read here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import lru_cache
from inspect import getclosurevars
from typing import Any

from sqlalchemy.orm import Mapper

from mesh_storage._adapters.sqlalchemy import INSTANCE_EVENT_WRAPPER


@lru_cache(256)
def _read_closure(function: Any, name: str) -> Any:
    return getclosurevars(function).nonlocals.get(name)


_AFFECTED_CLASSES: dict[str, Callable[[Any], Collection[type] | None]] = {
    "sqlalchemy_utils.aggregates.AggregationManager.construct_aggregate_queries": (
        lambda method: getattr(method.__self__, "generator_registry", None)
    ),
    "sqlalchemy_utils.observer.PropertyObserver.invoke_callbacks": (
        lambda method: getattr(method.__self__, "callback_map", None)
    ),
    "sqlalchemy_utils.listeners.auto_delete_orphans.<locals>.delete_orphan_listener": (
        lambda function: [_read_closure(function, "parent_class") or object]
    ),
    # This listener only clears a cache of query results when a Session expires an object.
    "sqlalchemy_utils.proxy_dict.expire_proxy_dicts": lambda _: (),
    # The library's own listener only concerns objects that a Session reloads.
    "mesh_storage._mapping.session_path.bulk_refresh.note_refresh": lambda _: (),
}
"""For each listener, a function that returns the classes on whose objects it currently acts, or None if unknown."""
_DELEGATING_METHODS = {"sqlmodel.orm.session.Session.execute", "sqlmodel.orm.session.Session.query"}


def ignores_model(listener: Any, mapper: Mapper[Any]) -> bool:
    """Return whether a listener is known to do nothing for the objects of a mapped class and its subclasses."""
    name = _qualify(listener)
    if name == INSTANCE_EVENT_WRAPPER:
        return ignores_model(_read_closure(listener, "fn"), mapper)
    if name not in _AFFECTED_CLASSES:
        return False
    mapper.registry.configure(cascade=True)  # A listener learns about new models only when they are configured.
    classes = _AFFECTED_CLASSES[name](listener)
    if not classes:
        return classes is not None
    return not any(issubclass(mapper.class_, other) or issubclass(other, mapper.class_) for other in [*classes])


def only_delegates(method: object) -> bool:
    """Return whether a method of a Session subclass is known to do nothing but call the method that it overrides."""
    return _qualify(getattr(method, "__wrapped__", method)) in _DELEGATING_METHODS  # SQLModel adds `@deprecated`.


def _qualify(function: object) -> str:
    """Return where a function is defined. Unlike `__qualname__`, this is not copied by `functools.wraps`."""
    code = getattr(function, "__code__", None)
    return "" if code is None else f"{function.__module__}.{code.co_qualname}"
