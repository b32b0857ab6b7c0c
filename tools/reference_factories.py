"""Describe the default values of the model factories in `mesh_storage.testing`."""

import re
from typing import Any

from reference_signatures import format_value

RANDOM_ID = re.compile(r"(\w+_)[0-9A-Z]{26}")
LEGEND = (
    "Pass keyword arguments to override the defaults below. A series shows the values of the first two objects that a "
    "factory builds in a process. Attributes that are not listed keep [the model's defaults](models.md)."
)


def format_defaults(factory: Any) -> str:
    """Return a sentence with the values that a factory gives its objects."""
    first, second = (vars(factory.stub(__sequence=number)) for number in (0, 1))
    defaults = []
    for name in factory._meta.declarations:
        if name in first:
            defaults.append(f"`{name}` is {_describe_default(first[name], second[name])}")
        else:  # The sub-factory runs only on request.
            defaults.append(f"`{name}` is unset unless you choose one of its attributes")
    return f"By default, {'; '.join(defaults)}."


def _describe_default(first: object, second: object) -> str:
    if first == second:
        return f"`{format_value(first)}`"
    if random_id := RANDOM_ID.fullmatch(str(first)):
        return f"a new id that starts with `{random_id[1]}`"
    return f"`{format_value(first)}`, `{format_value(second)}`, …"
