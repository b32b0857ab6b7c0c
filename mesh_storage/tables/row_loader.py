"""Creation of aggregates from rows.

An aggregate is *detached* in SQLAlchemy's terms: it stays readable, and `session.add` makes it persistent. It is
created without the ORM's load events, and its `InstanceState` only when needed (see models/base.py). With eager states,
a page takes 2.2 times the CPU, a stream 2.1, storing 1,000 new messages 3.5, and a single `get` 1.04. The code
generated for each model is part of that: with `dict(zip(names, row))` instead, a page takes 1.3 times as long, a stream
1.4. All of this can be removed once SQLAlchemy defers its states itself, or once a listing may take twice as long: then
`mapper.class_manager.new_instance()` and a loop are enough.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, Generic, TypeVar

from sqlalchemy.dialects.postgresql import JSONB

from mesh_storage.models.base import Base
from mesh_storage.models.inspection import attribute_names, columns_of, deferred_names, key_names, unlisted
from mesh_storage.postgres.statement import Row
from mesh_storage.postgres.types import jsonb

M = TypeVar("M", bound=Base)
T = TypeVar("T")

# Generated code, as in dataclasses.
_CODE = """
def one(row):
    {values}, = row
    {decode}
    {build}
    return entity

def of_values(row):
    {values}, {others} = row
    {build}
    return entity

def many_of_values(rows):
    for {values}, {others} in rows:
        {build}
        yield entity

def many(rows, *documents):
    for {each}:
        {build}
        yield entity
"""


class Loader(Generic[T]):
    """Creates aggregates from rows with all columns of their table, in order."""

    of_values: Callable[[Row], T]
    """Creates an aggregate from a row whose JSON is already decoded."""
    one: Callable[[Row], T]
    """Creates an aggregate from a row."""

    def __init__(self, model: Any, names: tuple[str, ...] = ()) -> None:
        """Initialize for the columns of the table, or for attributes with which rows begin, whose JSON is decoded."""
        columns, names = () if names else columns_of(model), names or attribute_names(model)
        values = [f"_{number}" for number in range(len(names))]
        self._json = [number for number, column in enumerate(columns) if isinstance(column.type, JSONB)]
        each = f"{', '.join(values)} in rows"
        if self._json:
            received = ", ".join("_" if number in self._json else value for number, value in enumerate(values))
            each = f"({received}), {', '.join(values[number] for number in self._json)} in zip(rows, *documents)"
        deferred, named = deferred_names(model), dict(zip(names, values, strict=True))
        listed = ", ".join(f"{name!r}: {value}" for name, value in named.items() if name not in deferred)
        aside = "".join(f"; entity.{unlisted(name)} = {named[name]}" for name in deferred & named.keys())
        build = f"entity = new(model); entity.__dict__ = {{{listed}}}{aside}"
        if not issubclass(model, Base):  # only the library's base class creates the instance state on demand
            key = "".join(f"{named[name]}, " for name in key_names(model))
            build = (
                f"entity = new_instance(); held = entity.__dict__; held.update({{{listed}}}); "
                f"held['_sa_instance_state'].key = (identity_class, ({key}), None)"
            )
        code = _CODE.format(
            values=", ".join(values),
            others="" if columns else "*_",
            each=each,
            decode="; ".join(f"_{number} = loads(_{number}[1:])" for number in self._json),  # behind a version byte
            build=build,
        )
        functions: dict[str, Any] = {"model": model, "new": model.__new__, "loads": jsonb.loads}
        functions["new_instance"] = model.__mapper__.class_manager.new_instance
        functions["identity_class"] = model.__mapper__.identity_key_from_primary_key(())[0]
        exec(code, functions)  # noqa: S102 - it contains only the names of attributes
        self._many: Callable[..., Iterator[T]] = functions["many"]
        self.one, self.of_values = functions["one"], functions["of_values"]
        self.many_of_values: Callable[[Iterable[Row]], Iterator[T]] = functions["many_of_values"]

    def many(self, rows: Sequence[Row]) -> Iterator[T]:
        """Yield the aggregates of many rows lazily."""
        return self._many(rows, *(jsonb.read_all(map(itemgetter(number), rows)) for number in self._json))
