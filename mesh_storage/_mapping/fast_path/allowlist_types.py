"""The column types that the fast path supports.

Values of these types are validated both on the fast path and when a call falls back to a Session.
"""

from __future__ import annotations

import inspect
from functools import cache
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.dialects.postgresql.ranges import AbstractRange

from mesh_storage._adapters.sqlalchemy import dialect

_TYPES = (
    *(sa.Boolean, sa.Integer, sa.Numeric, sa.Float, sa.String, sa.LargeBinary, sa.Uuid, sa.JSON),
    *(sa.Date, sa.Time, sa.DateTime, pg.INTERVAL, pg.INET, pg.CIDR, pg.MACADDR, pg.MACADDR8),
    *(pg.BIT, pg.HSTORE, pg.TSVECTOR, pg.MONEY, sa.JSON.JSONPathType, AbstractRange),
)
"""Built-in SQLAlchemy types that the fast path supports, including their subtypes (such as `Enum`), arrays and domains.
"""
_TYPE_HOOKS = {"bind_expression", "column_expression", "bind_processor", "result_processor"}
"""The fast path supports a `TypeDecorator` of a supported type unless it overrides one of these methods."""
_OPTIONS = {
    *("length", "collation", "collation_schema", "varying", "precision", "scale", "decimal_return_scale", "asdecimal"),
    *("timezone", "fields", "as_uuid", "none_as_null", "astext_type", "as_tuple", "dimensions", "zero_indexes"),
    *("name", "create_constraint", "create_type", "default", "constraint_name", "not_null", "check", "text_type"),
    *("schema", "metadata"),
}
"""The constructor options that tests/mapping/test_type_options.py covers. Any other must have its default value."""


@cache
def _find_other_defaults(kind: type) -> dict[str, object]:
    options = (option for base in kind.__mro__ for option in inspect.signature(base.__init__).parameters.values())  # type: ignore[misc]
    defaults = {option.name: option.default for option in options if option.default is not option.empty}
    return {name: default for name, default in defaults.items() if name not in _OPTIONS and name[0] != "_"}


def has_fast_type(kind: sa.types.TypeEngine[Any]) -> bool:
    """Return whether a type is a supported built-in type, or a simple `TypeDecorator` of such a type."""
    actual: Any = kind.dialect_impl(dialect())
    options: dict[str, Any] = actual.__dict__
    classes = [base for base in type(actual).__mro__ if base not in sa.TypeDecorator.__mro__]
    if isinstance(actual, sa.TypeDecorator):
        return all(_TYPE_HOOKS.isdisjoint(vars(base)) for base in classes) and has_fast_type(actual.impl_instance)
    if not type(actual).__module__.startswith("sqlalchemy."):
        return False
    if any(options.get(name, usual) != usual for name, usual in _find_other_defaults(actual.__class__).items()):
        return False
    if isinstance(actual, (sa.ARRAY, pg.DOMAIN)):
        return has_fast_type(options.get("item_type") or options["data_type"])
    return isinstance(actual, _TYPES)
