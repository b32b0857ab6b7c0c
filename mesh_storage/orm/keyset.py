"""Keyset pages in any order: the statement that goes on behind a place, and the cursor that stands for it.

A place is the text of what the order goes by, which the server reads back: so it may be of any type.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2s
from typing import Any, Generic, NamedTuple, TypeAlias

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import HSTORE, JSONB
from sqlalchemy.sql import operators, visitors
from sqlalchemy.sql.expression import Grouping

from mesh_storage.errors import InvalidInputError
from mesh_storage.orm.column_codecs import stored_type
from mesh_storage.orm.criteria_cache import Bound, Expressions, Query, Rows, cache_key, with_arrays
from mesh_storage.orm.model_info import ForUpdate, M, Model
from mesh_storage.orm.sql_aliases import internal
from mesh_storage.postgres.statement import IDENTITIES, Row
from mesh_storage.tables import pagination

OrderBy: TypeAlias = sa.ColumnExpressionArgument[Any] | Sequence[sa.ColumnExpressionArgument[Any]] | None
"""An attribute or an expression, such as `Node.created.desc()`, or several."""
KeysetPosition: TypeAlias = Sequence[Any]

LIMIT = sa.bindparam(internal("limit"), type_=sa.Integer)
_CHANGING = re.compile(
    r"random|gen_random_uuid|uuid_generate_v[14]|uuidv\d|now|(clock_|current_|local|statement_|transaction_)timestamp"
    r"|timeofday|current_(date|time)|localtime|nextval"
)
"""The functions that give something else each time."""
_MODIFIERS = (operators.asc_op, operators.desc_op, operators.nulls_first_op, operators.nulls_last_op)


class _Key(NamedTuple):
    """One of the expressions of an order."""

    element: Any
    descending: bool
    nulls_first: bool = False

    @property
    def nullable(self) -> bool:
        return getattr(self.element, "nullable", True)

    def ordered(self, *, has_nulls: bool) -> Any:
        """Return it for ORDER BY; where it says nothing of NULLs, an ordinary index has this order."""
        ordered = self.element.desc() if self.descending else self.element
        if not has_nulls or not self.nullable or self.nulls_first == self.descending:
            return ordered
        return ordered.nulls_first() if self.nulls_first else ordered.nulls_last()

    def compared(self, operator: Any, value: Any) -> Any:
        """Return a comparison as the server means it, whatever operators SQLAlchemy's type has."""
        # SQLAlchemy omits the parentheses around some expressions, so that `NOT flag > $1` would negate the comparison.
        is_term = isinstance(self.element, (sa.Column, sa.Tuple))
        return sa.BinaryExpression(self.element if is_term else Grouping(self.element), value, operator, sa.Boolean())

    def null(self, operator: Any = operators.is_) -> Any:
        """Return whether it is NULL, or is not."""
        return self.compared(operator, sa.null())

    def behind(self, value: Any) -> list[Any]:
        """Return the conditions of what comes after a value or NULL, in their order."""
        if value is None:
            return [self.null(operators.is_not)] if self.nulls_first else []
        after = self.compared(operators.lt if self.descending else operators.gt, value)
        return [after, self.null()] if self.nullable and not self.nulls_first else [after]


def _key(element: Any) -> _Key:
    modifiers: list[Any] = []
    while getattr(element, "modifier", None) in _MODIFIERS or issubclass(element.__class__, sa.Label):
        modifiers.append(getattr(element, "modifier", None))
        element = element.element
    return _Key(element, operators.desc_op in modifiers, operators.nulls_first_op in modifiers)


def _check_continuable(element: Any) -> None:
    """Reject a term of an order that a later page could not continue from."""
    kind = stored_type(element.type)
    parts: list[Any] = list(visitors.iterate(element))
    if (
        not any(isinstance(each, sa.Column) for each in parts)
        or any(
            isinstance(each, sa.Over) or _CHANGING.fullmatch(str(getattr(each, "name", "")))
            for each in parts
            if not isinstance(each, sa.Column)
        )
        or isinstance(element, sa.Tuple)
        or (isinstance(kind, (sa.JSON, HSTORE)) and not isinstance(kind, JSONB))
    ):
        raise InvalidInputError(
            "order_by has a term that a later page cannot continue from; pass attributes, or expressions of attributes "
            "that can be compared and have the same value in every statement",
            field="order_by",
        )


def _places(keys: Sequence[_Key]) -> list[Any]:
    return [sa.cast(key.element, sa.Text).label(internal("place", number)) for number, key in enumerate(keys)]


def _place_value(number: int, value: str, *, bound: bool) -> Any:
    """Return a parameter without a type, which the server reads as the type of the term that it is compared with."""
    name = internal("place", number)
    parameter = sa.text(f":{name}")
    return parameter.bindparams(sa.bindparam(name, value, type_=_Untyped())) if bound else parameter


class _Untyped(sa.types.UserDefinedType[Any]):
    """A type for which SQLAlchemy neither converts a value nor renders a cast."""

    cache_ok = True


def _ranges(
    keys: Sequence[_Key], place: KeysetPosition | None, *, bound: bool = False
) -> Iterator[tuple[list[Any], int]]:
    """Yield all that is behind a place in ranges that an index finds at once, which it would not if they were one OR.

    Each is its conditions, and the number of keys that are NULL in all of its rows or in none.
    """
    first = keys[0]
    if place is None:
        if not first.nullable or first.nulls_first == first.descending:
            yield [], 0
        else:
            halves = [first.null(operators.is_not), first.null()]
            yield from (([half], 1) for half in (halves[::-1] if first.nulls_first else halves))
        return
    values = [None if value is None else _place_value(number, value, bound=bound) for number, value in enumerate(place)]
    if all(key.descending == first.descending and not key.nullable for key in keys):
        row = _Key(sa.tuple_(*(key.element for key in keys)), first.descending, nulls_first=True)
        yield row.behind(sa.tuple_(*values)), 0
        return
    for number in reversed(range(len(keys))):
        same = [
            key.null() if value is None else key.compared(operators.eq, value)
            for key, value in zip(keys[:number], values, strict=False)
        ]
        yield from (([*same, after], number + 1) for after in keys[number].behind(values[number]))


class Listing(Generic[M]):
    """The objects that match some criteria, in an order that ends with the primary key."""

    def __init__(
        self,
        model: Model[M],
        criteria: Iterable[Any],
        order_by: Any,
        selected: Rows | None = None,
        *,
        is_paged: bool = True,
    ) -> None:
        """Check what is given; `selected` are the rows, if they are joined with others.

        If the listing is not `is_paged`, it is read in one statement, so its order need not be repeatable.

        Raises:
            InvalidInputError: Criteria are none, or the order cannot be continued.
        """
        self.model, self._selected = model, model.selected if selected is None else selected
        self._is_paged = is_paged
        self._expressions = expressions = Expressions(criteria, order_by)
        self._width, self._order, values, self._pages = expressions.kept(
            (model, self._selected, is_paged), self._describe
        )
        if values:  # to order by another member of a document is another order
            self._order += repr([each.effective_value for each in expressions.form.bindparams[:values]])
        self._is_by_text = self._width == 1 and not expressions.order and isinstance(model.ties[0].type, sa.Text)

    def page(self, place: KeysetPosition | None, limit: int) -> Bound:
        """Return the statement of the rows behind a place, each of which ends with its own."""
        kind = self._purpose(), place and tuple(value is None for value in place)
        query = self._pages.get(kind) or self._pages.setdefault(
            kind, self.model.query(self._page(place), self._expressions.form)
        )
        places = {internal("place", number): value for number, value in enumerate(place or ())}
        return query.bound({**places, LIMIT.key: limit, IDENTITIES: None}, self._expressions.form)

    def rows(self, limit: int | None, for_update: ForUpdate, *, is_ordered: bool = True) -> Bound:
        """Return the statement of the first `limit` rows, or of all rows."""
        kind, form = ("rows", limit is None, for_update, is_ordered), self._expressions.form
        if kind not in self._pages:
            rows = self._selected.where(*self._expressions.conditions(self._selected))
            rows = rows.order_by(*(key.ordered(has_nulls=True) for key in self._keys() if is_ordered))
            self._pages[kind] = self.model.reading(rows if limit is None else rows.limit(LIMIT), form, for_update)
        return self._pages[kind].bound({LIMIT.key: limit, IDENTITIES: None}, form)

    def entities(self, *, is_ordered: bool = True) -> Rows:
        """Return the query for a Session that selects all objects."""
        keys = self._keys(self.model.key_attributes) if is_ordered else ()
        return self._matching_entities().order_by(*(key.ordered(has_nulls=True) for key in keys))

    def entity_ranges(self, place: KeysetPosition | None) -> Iterator[Rows]:
        """Yield the consecutive queries for a Session that select the objects after a place, each with its place."""
        keys = self._keys(self.model.key_attributes)
        rows = self._matching_entities().add_columns(*_places(keys))
        for within, decided in _ranges(keys, place, bound=True):
            order = [key.ordered(has_nulls=number >= decided) for number, key in enumerate(keys)]
            yield rows.where(*within).order_by(*order)

    def _matching_entities(self) -> Rows:
        return self._entities().where(*self._expressions.for_session(self._entities()))

    def _entities(self) -> Rows:
        return self.model.entities

    def place(self, row: Row) -> KeysetPosition:
        return row[-self._width :]

    def cursor(self, place: KeysetPosition) -> str:
        """Return the cursor for a place; of meshes and routes by their id, that is all."""
        return pagination.encode(place if self._is_plain() else (self._mark(place), *place))

    def after(self, cursor: str) -> KeysetPosition:
        position = pagination.decode(cursor)
        if self._is_plain() and [*map(type, position)] == [str]:
            return position
        mark, *place = position
        if (
            len(place) != self._width
            or mark not in self._accepted_marks(place)
            or any(isinstance(each, int) for each in place)
        ):
            raise InvalidInputError(
                "after is the cursor of another listing: pass the same order and filters again",
                field="after",
            )
        return place

    def _is_plain(self) -> bool:
        return self._is_by_text and self.model.is_binary

    def _accepted_marks(self, place: KeysetPosition) -> list[str]:
        return [self._mark(place)]

    def _mark(self, place: KeysetPosition, order: str | None = None) -> str:
        """Return what stands for the order; and for the place, unless the server takes any text for it."""
        marked = (order or self._order) + ("" if self._is_by_text and place[0] is not None else repr([*place]))
        return blake2s(marked.encode(errors="surrogatepass"), digest_size=6).hexdigest()

    def _purpose(self) -> object:
        return "page"

    def _keys(self, ties: Sequence[Any] = ()) -> list[_Key]:
        keys = [_key(with_arrays(each)) for each in self._expressions.order]
        named, descending = {key.element for key in keys}, bool(keys) and keys[-1].descending
        return keys + [_Key(column, descending) for column in ties or self.model.ties if column not in named]

    def _describe(self) -> tuple[int, str, int, dict[object, Query]]:
        """Return the number of keys, the order in words, the number of values in it, and room for its statements."""
        keys, form = self._keys(), self._expressions.form and cache_key(self._expressions.order)
        for key in keys[: len(self._expressions.order)] if self._is_paged else ():
            _check_continuable(key.element)
        self._expressions.conditions(self._selected if self.model.mapper.polymorphic_on is None else self._entities())
        words = repr([(str(key.element), key.descending, key.nulls_first) for key in keys])
        return len(keys), words, len(form.bindparams) if form else 0, {}

    def _page(self, place: KeysetPosition | None) -> Any:
        keys, conditions = self._keys(), self._expressions.conditions(self._selected)
        parts = [
            self._part(
                self._selected.add_columns(*_places(keys)).where(*within),
                conditions,
                [key.ordered(has_nulls=number >= decided) for number, key in enumerate(keys)],
            )
            for within, decided in _ranges(keys, place)
        ]
        # They follow each other, and the server reads no more of them than it needs.
        return parts[0] if len(parts) == 1 else sa.union_all(*parts).limit(LIMIT)

    def _part(self, rows: Rows, conditions: list[Any], order: list[Any]) -> Any:
        return rows.where(*conditions).order_by(*order).limit(LIMIT)
