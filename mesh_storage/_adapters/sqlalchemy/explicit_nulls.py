"""Make `put` insert NULL instead of a column's default, while the listeners of the flush still see None.

SQLAlchemy applies the default to None, and inserts NULL only for a SQL expression. A listener that tests
`user.plan is None` must not meet that expression, so it replaces None only after the `before_insert` listeners.
"""

from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState, Mapper

type _State = InstanceState[Any]

_nulls: dict[_State, list[str]] = {}
"""The attributes that the running calls will insert as NULL. Each object belongs to one call."""

has_explicit_nulls: Callable[[_State], bool] = _nulls.__contains__


@contextmanager
def inserting_nulls(nulls: Mapping[_State, list[str]]) -> Generator[None]:
    """Make a flush in this block insert NULL for these attributes, unless a listener assigns them a value."""
    for mapper in {state.mapper for state in nulls}:
        _install_hook(mapper)
    _nulls.update(nulls)
    try:
        yield
    finally:
        for state in nulls:
            _nulls.pop(state, None)


def _install_hook(mapper: Any) -> None:
    """Extend the step that follows an object's `before_insert` listeners. A listener could not stay the last one."""
    validate = mapper._validate_polymorphic_identity
    if getattr(validate, "__module__", None) == __name__:
        return

    def set_nulls(mapper: Mapper[Any], state: _State, values: dict[str, Any]) -> None:
        if validate is not None:
            validate(mapper, state, values)
        for name in _nulls.pop(state, ()):
            if name in values and values[name] is None:
                values[name] = sa.cast(sa.null(), mapper.columns[name].type)

    mapper._validate_polymorphic_identity = set_nulls
