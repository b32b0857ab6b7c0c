"""Let a subclass of `Settings` keep its own `notify`, because that name was free until version 0.7.0."""

from __future__ import annotations

import inspect
from copy import copy
from typing import Any, ClassVar

from pydantic import BaseModel

from mesh_storage._util.annotations import read_annotations

NAME = "notify"


def keep_own_definition(subclass: type[BaseModel], library: type[BaseModel]) -> None:
    """Declare an application's method, or a base's attribute, before pydantic replaces it with the library's field."""
    declared = read_annotations(subclass)
    if NAME in declared:
        return
    is_constant = any(NAME in vars(base) and NAME not in read_annotations(base) for base in subclass.__mro__[1:])
    if is_constant or hasattr(inspect.getattr_static(subclass, NAME, None), "__get__"):
        subclass.__annotations__ = declared | {NAME: ClassVar[Any]}
        return
    for base in subclass.__mro__[1:]:
        if base is not library and NAME in (annotations := read_annotations(base)):
            if not issubclass(base, BaseModel):
                subclass.__annotations__ = declared | {NAME: annotations[NAME]}
            elif NAME not in vars(subclass) and (field := base.model_fields.get(NAME)):
                subclass.__annotations__ = declared | {NAME: field.annotation}
                setattr(subclass, NAME, copy(field))
            return


def is_library_setting(model: type[BaseModel]) -> bool:
    """Return whether the name still means the library's setting. A subclass may give that another default."""
    return NAME in model.model_fields and model.model_fields[NAME].annotation is bool
