"""A fast constructor for library models, which creates SQLAlchemy's instance state lazily.

The instance state is created immediately if event listeners are registered. With SQLAlchemy's standard constructor,
storing 1,000 new messages uses 3.5 times as much CPU.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, cast

from sqlalchemy import inspect

from mesh_storage._adapters.sqlalchemy import get_listeners
from mesh_storage.models.base import UNWRITTEN, Entity
from mesh_storage.models.inspection import LABELS, attribute_names, deferred_names, public_name
from mesh_storage.models.labels import LabelsAttribute


def quick_constructor(model: Any) -> Callable[..., None]:
    """Return a fast `__init__` that wraps the model's instrumented `__init__`. The mapper must be configured."""
    instrumented = model.__init__
    manager = model.__mapper__.class_manager
    are_columns = frozenset(attribute_names(model)).issuperset
    on_set = tuple(get_listeners(manager[name], "set")[1] for name in attribute_names(model))
    _, on_init = get_listeners(manager, "init")
    builtin_listener_count = len(on_init)
    class_attributes = cast("Mapping[str, object]", vars(model))

    def __init__(self: Any, **values: Any) -> None:  # noqa: N807 - name shown in tracebacks
        if type(self) is model:
            if "labels" in values and isinstance(class_attributes.get("labels"), LabelsAttribute):
                values[LABELS] = values.pop("labels")
            if not are_columns(values):
                _check_names(model, values)
            elif not any(on_set) and len(on_init) == builtin_listener_count:
                self._written = UNWRITTEN
                self.__dict__ = values
                return
        instrumented(self, **values)

    __init__.__qualname__ = f"{model.__qualname__}.__init__"
    return __init__


def _check_names(model: type[Entity], values: Mapping[str, Any]) -> None:
    """Raise `TypeError` if a constructor argument is not a mapped attribute.

    Backrefs from application models are accepted after the mappers have been configured.
    """
    unknown = values.keys() - inspect(model).all_orm_descriptors.keys() - set(map(public_name, deferred_names(model)))
    if unknown:
        raise TypeError(f"{model.__name__} has no attribute {', '.join(sorted(unknown))}")
