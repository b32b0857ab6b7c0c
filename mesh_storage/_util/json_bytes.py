"""Convert between JSON and the bytes of a message or a result. A value reads back equal, or is rejected."""

import json
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, cast

from mesh_storage._util.nested_sizes import MAX_DEPTH, check_expanded_size, is_small_builtin
from mesh_storage.errors import InvalidInputError

if TYPE_CHECKING:  # Importing the models must not load pydantic.
    from pydantic import TypeAdapter

_MAX_LISTED_ERRORS = 10_000
_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


class _Unset(Enum):
    UNSET = "UNSET"

    def __repr__(self) -> str:
        return self.name


UNSET: Any = _Unset.UNSET
"""The default of a `json` argument, for which None is the value null."""


def encode(value: object) -> bytes:
    """Return the UTF-8 text of a JSON value, which may be or contain pydantic models and dataclasses."""
    if not is_small_builtin(value):
        check_expanded_size([value], "json", _list_members)
    plain = _to_plain(value, MAX_DEPTH)
    try:
        return _encode(plain).encode()
    except ValueError:
        raise _reject("contains a lone surrogate, or an integer with too many digits") from None


def decode(field: str, content: bytes, model: Any) -> Any:
    """Parse JSON, and validate it as `model` unless that is `UNSET`. An error never quotes the content."""
    from pydantic import ValidationError

    try:
        return _adapt(Any if model is UNSET else model).validate_json(content)
    except ValidationError as error:
        count = error.error_count()
        # pydantic can only list all errors, which takes four times as long as finding them.
        first = error.errors()[0] if count <= _MAX_LISTED_ERRORS else None
    invalid = f"{field} is not a valid {getattr(model, '__name__', model)}"
    if first is None:
        raise InvalidInputError(f"{invalid}: it has {count:,} errors", field=field)
    if first["type"] == "json_invalid":
        raise InvalidInputError(f"{field} is not JSON; read its bytes instead", field=field)
    # Any other part of the location may be a key of the stored value.
    declared = getattr(model, "__pydantic_fields__", None) or getattr(model, "__dataclass_fields__", ())
    place = "".join(f" in {name}" for name in first["loc"][:1] if name in declared)
    raise InvalidInputError(f"{invalid}: {first['type']}{place}", field=field)


@lru_cache(maxsize=256)
def _adapt(model: Any) -> TypeAdapter[Any]:
    from pydantic import TypeAdapter

    return TypeAdapter(model)


def _to_plain(value: object, depth: int) -> object:
    if value is None or isinstance(value, (str, int)):
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise _reject("contains NaN or an infinity, which is not a JSON value")
        return value
    if not depth:
        raise _reject(f"is nested deeper than {MAX_DEPTH} levels")
    if isinstance(value, list):
        return [_to_plain(item, depth - 1) for item in cast("list[object]", value)]
    if isinstance(value, dict):
        members = cast("dict[object, object]", value)
        if not all(isinstance(key, str) for key in members):
            raise _reject("has a key that is not a str")
        return {key: _to_plain(member, depth - 1) for key, member in members.items()}
    kind = type(value)
    if hasattr(kind, "__pydantic_validator__") or is_dataclass(kind):
        return _to_plain(_dump_model(value), depth)
    raise _reject(f"contains a {kind.__name__}, which is not a JSON value; convert it, or pass a model with that field")


def _dump_model(model: Any) -> object:
    """Return the JSON value from which the model's class restores it. Some classes read aliases, and some names."""
    from pydantic import PydanticUserError

    for by_alias in (True, False):
        with suppress(ValueError, PydanticUserError):  # These errors quote the value.
            adapter = _adapt(model.__class__)
            text = adapter.dump_json(model, by_alias=by_alias, round_trip=True, warnings="error")
            if _has_same_fields(adapter.validate_json(text), model):
                return json.loads(text)
    raise _reject(
        f"contains a {type(model).__name__} that would not read back equal; check its fields for NaN, secrets, "
        "excluded values, and values that differ from their annotations, such as objects of a subclass"
    )


def _has_same_fields(restored: Any, given: Any) -> bool:
    """Compare two values, ignoring private attributes and a dataclass's `eq=False`.

    Their dumps would also be equal if both omitted an excluded field, or the fields of a subclass.
    """
    if restored == given:
        return True
    if restored.__class__ is not given.__class__:
        return False
    found, expected = _list_members(restored), _list_members(given)
    if found is None or expected is None or found.keys() != expected.keys():
        return False
    return all(_has_same_fields(found[key], member) for key, member in expected.items())


def _list_members(value: Any) -> dict[Any, Any] | None:
    """Return the members of a model or container by name, key or position, or None for any other value."""
    kind = value.__class__
    if is_dataclass(kind):
        return {field.name: getattr(value, field.name, UNSET) for field in fields(kind)}
    if hasattr(value, "__pydantic_fields_set__"):
        extra: dict[str, Any] = value.model_extra or {}
        return {name: value.__dict__.get(name, UNSET) for name in kind.__pydantic_fields__} | extra
    if isinstance(value, (list, tuple)):
        return dict(enumerate(cast("Sequence[object]", value)))
    return cast("dict[object, object]", value) if isinstance(value, dict) else None


def _reject(problem: str) -> InvalidInputError:
    return InvalidInputError(f"json {problem}", field="json")
