"""Decide which values a write sends: those of the object, Python defaults, or none. Validate them first."""

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from decimal import Decimal
from enum import Enum
from functools import cache
from typing import Any, cast

import sqlalchemy as sa
from sqlalchemy.orm import NO_VALUE, InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import STATE, events_of, originals_of
from mesh_storage._adapters.sqlalchemy.shared_defaults import copy_default
from mesh_storage._mapping import validation
from mesh_storage._mapping.allowlist import has_insert_listener
from mesh_storage._mapping.column_codecs import is_sql
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.mutation_tracking import changed_since_read, get_documents
from mesh_storage._mapping.table_sql import attributes_of, values_of
from mesh_storage._postgres import jsonb
from mesh_storage._util.nested_sizes import check_nested_size
from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.models.base import INSTANT_DEFAULTS, OMITTED, Base
from mesh_storage.models.inspection import LABELS, LIBRARY_OBJECTS, is_labels, key_names, renewed_names
from mesh_storage.models.labels import has_library_labels

type Sent = dict[str, Any]
"""An object's encoded values, keyed by attribute name."""

type Names = tuple[str, ...]

REPEATED_KEY = "_repeated_key"
"""The attribute of an error that tells `find_index` which key two objects have in common."""


def mark_replacements(new: Iterable[Any], deleted: Collection[Any]) -> None:
    """Make a flush write all values of each new object that has the key of a deleted one.

    SQLAlchemy updates that row from the object's history, which an attempt that was rolled back has reset.
    """
    if not deleted:
        return
    keys = {instance_state(entity).key for entity in deleted}
    for entity in new:
        state = instance_state(entity)
        mapper: Any = state.mapper
        key = tuple(state.dict.get(name) for name in key_names(mapper.class_))
        # This runs before the `before_flush` listeners, which may have yet to convert an unhashable value in the key.
        if all(isinstance(value, Hashable) for value in key) and mapper.identity_key_from_primary_key(key) in keys:
            for name in (state.dict.keys() & mapper.columns.keys()) - set(renewed_names(mapper.class_)):
                if getattr(mapper.columns[name], "identity", None) is None:
                    originals_of(state).setdefault(name, NO_VALUE)


def list_instant_defaults(entity: object) -> set[str]:
    """Return the attributes of a constructed object that only a listener such as `force_instant_defaults` has set."""
    state = instance_state(entity)
    if state.key is not None or "info" not in vars(state):  # Reading `state.info` would create it.
        return set()
    names: set[str] | None = state.info.get(INSTANT_DEFAULTS)
    return names - originals_of(state).keys() if names else set()


def record_omitted(state: InstanceState[Any], names: set[str]) -> None:
    """Keep a later `put` of the same object from writing the columns that this write has filled in.

    A column is *omitted* if the caller has not set it. After `put(Node(name="a"))`, the object shows the row's other
    columns too. A second `put` of it must not overwrite them, because another writer may have changed them since.
    """
    if names or "info" in vars(state):
        vars(state).setdefault("info", {})[OMITTED] = names


def forget_omitted(state: InstanceState[Any]) -> None:
    """Count the columns that a flush is about to write as set by the caller."""
    if omitted := vars(state).get("info", {}).get(OMITTED):
        state.info[OMITTED] = omitted - originals_of(state).keys()


def find_differences(model: ModelInfo[Any], values: Mapping[str, Any], row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that differ from those of the stored row."""
    return {name: value for name, value in values.items() if _differs(model, name, value, row[name])}


def _differs(model: ModelInfo[Any], name: str, value: Any, stored: Any) -> bool:
    if is_sql(value.__class__):
        return True
    kind = model.columns[name].type
    if kind.compare_values(value, stored) is True:
        return name in model.documents and isinstance(kind, sa.JSON) and not jsonb.same(value, stored)
    if name in model.documents or name not in model.checked_columns:
        return True
    # With CITEXT, or a type that converts to lowercase, "Ada" and "ada" have the same canonical form. Comparing those
    # forms would hide a change of the spelling, so the values count as different.
    stored_class: Any = stored.__class__
    if (
        model.values[name].may_lose_detail
        and isinstance(value, stored_class)
        and stored_class.__eq__ is not object.__eq__
    ):
        return True
    return bool(canonical(model, name, value) != canonical(model, name, stored))


def canonical(model: ModelInfo[Any], name: str, value: Any) -> Any:
    """Normalize a value, so that an IP address or UUID given as a string equals the object read from the database."""
    codec = model.values[name]
    if value is None or name not in model.checked_columns or isinstance(value, (dict, list)):
        return cast("Any", value)
    try:
        return codec.canonical(codec.send(value))
    except InvalidInputError:  # Another application has stored a value that the library would reject.
        return value


class WritePreparer[M]:
    """Prepares a model's objects for writing. A parameter named `attributes` is an object's `__dict__`."""

    def __init__(self, model: ModelInfo[M]) -> None:
        self._model = model
        self.columns = Columns(model)
        self._send = {name: codec.send for name, codec in model.values.items()}
        self._nulls = {name for name, column in model.columns.items() if column.nullable} - self.columns.json_nulls
        self.unbounded = [
            name
            for name, column in model.columns.items()
            if isinstance(column.type, (sa.LargeBinary, sa.String))
            and not column.type.length
            and "ulid" not in column.info
        ]
        # A None here is the constructor's default, and stands for the value that the database provides.
        self._unset_if_none = {name for name in self.columns.ours if model.columns[name].server_default is not None}
        self._unset_if_none -= self.columns.defaults.keys()
        self.explicit_nulls = self._nulls - self.columns.ours
        """The attributes for which `put` stores None as NULL, even if they have a default."""
        # As with `Session.merge`, the server decides whether an application's column accepts NULL.
        self._written_nones = self._nulls | self.columns.json_nulls | (self.columns.writable - self.columns.ours)
        self._sent_as_null = self._nulls - self.columns.decorated
        compared = {name for pair in self.columns.differing for name in pair}
        self._simple = {name for name in model.checked_columns - compared if model.values[name].is_sent_unchanged}
        self._is_pydantic = hasattr(model.model, "model_fields_set")
        not_null = (self.columns.ours & self.columns.writable) - self._nulls - self.columns.json_nulls - {LABELS}
        self._required_values = {name for name in not_null if not model.columns[name].foreign_keys}

    def unset_omitted(self, entities: Iterable[M]) -> None:
        """Remove each None that SQLModel's constructor has put in a column with a default."""
        if not self._is_pydantic:
            return
        for entity in entities:
            state = instance_state(entity)
            if state.has_identity:
                continue
            passed: set[str] = getattr(entity, "model_fields_set", set[str]())
            for name in (self.columns.filled_in & state.dict.keys()) - passed:
                if state.dict[name] is None:
                    del state.dict[name]
                    originals_of(state).pop(name, None)

    def check_assigned(self, entity: M, *, in_flush: bool = False) -> None:
        """Validate the columns that a flush is about to write, unless the model's listener may convert them."""
        state = instance_state(entity)
        attributes = state.dict
        mapper = state.manager.mapper
        if state.key is not None and self._has_simple_edits(originals_of(state), attributes):
            return
        # A `before_insert` or `before_update` listener runs after this check, and may still convert the application's
        # columns. The library's own columns are checked in any case.
        may_be_converted: object = False
        if in_flush:
            may_be_converted = has_insert_listener(mapper) if state.key is None else events_of(mapper).before_update
        if may_be_converted and state.key is None and not self.columns.ours:
            return
        names = self.columns.writable & (self.columns.ours if may_be_converted else attributes.keys())
        if state.key is None:
            names &= attributes.keys()
        else:
            for name in (self.columns.writable & originals_of(state).keys()) - attributes.keys():
                # After `del host.name`, the attribute has a history but no value, for which a flush would fail.
                attributes[name] = None
            names &= originals_of(state).keys()
            if LABELS in names and attributes[LABELS] is None and LABELS in self.columns.ours:
                attributes[LABELS] = {}
        # A relationship may still set a foreign key during the flush.
        required = self._required_values if state.key is not None else ()
        self.check_for_session(entity, {name: attributes[name] for name in names}, required)

    def _has_simple_edits(self, edited: Iterable[str], attributes: Mapping[str, Any]) -> bool:
        """Recognize valid strings and integers, which most edits assign, in a third of the time of the full check."""
        try:
            for name in edited:
                value = attributes.get(name)
                if name not in self._simple or value.__class__ not in (str, int, bool):
                    return False
                self._send[name](value)
        except InvalidInputError:  # A listener may still convert the value.
            return False
        return True

    def check_required(self, entity: M) -> None:
        """Reject a None that is set on an attribute which needs a value, unless a parent supplies that value."""
        attributes = vars(entity)
        nones = {name: None for name in self.columns.required if attributes.get(name, ...) is None}
        if nones and all(attributes.get(link.key) is None for link in self._model.mapper.relationships):
            self.encode(nones)

    def check_for_session(self, entity: M, values: dict[str, Any], required: Collection[str] = ()) -> Sent:
        """Validate values as the fast path does, convert those that psycopg would send differently, and encode them."""
        model = self._model
        checked_values = {
            name: value
            for name, value in values.items()
            if name in model.checked_columns and not is_sql(value.__class__) and (value is not None or name in required)
        }
        sent = self.encode(checked_values)
        for name, checked in sent.items():
            value = values[name]
            if isinstance(value, Enum) and model.values[name].is_sent_unchanged:
                values[name] = vars(entity)[name] = checked
            elif isinstance(value, float) and name in self.columns.ours:
                values[name] = vars(entity)[name] = Decimal(checked)
        return sent

    def validate(self, entities: list[M]) -> None:
        """Validate the objects that are about to be written.

        Raises:
            InvalidInputError: An object has the wrong class, appears twice, is too large, or is a shallow copy.
        """
        model = self._model
        attribute_dicts = attributes_of(model.model, model.name, entities)
        # An object that is listed twice would be stored twice, under two different IDs.
        if len({id(entity) for entity in entities}) < len(entities):
            raise InvalidInputError(f"entities must not contain the same {model.name} twice", field="entities")
        if len(attribute_dicts) > 1:
            for name in self.unbounded:
                validation.check_total_size(model.values[name].field, values_of(name, attribute_dicts))
            for name in model.documents:
                check_nested_size(values_of(name, attribute_dicts), model.values[name].field)
        if not issubclass(model.model, Base) and any(instance_state(entity).obj() is not entity for entity in entities):
            raise InvalidInputError(
                f"this {model.name} is a shallow copy, which shares its state with the original; use copy.deepcopy",
                field="entities",
            )

    def unique_key(self, attributes: Mapping[str, Any], names: Names) -> dict[str, Any]:
        """Return the unique key values that `put` uses to find an object's row.

        Raises:
            InvalidInputError: One of the key attributes is expired.
        """
        state = attributes.get(STATE)
        if state is not None and not state.expired_attributes.isdisjoint(names):
            raise InvalidInputError(
                f"this {self._model.name} is expired: refresh it in its session first", field="entities"
            )
        return {name: self._or_default(attributes, name) for name in names}

    def replaced_values(self, entity: M) -> dict[str, Any]:
        """Return the values that `put` writes to an existing row."""
        state = instance_state(entity)
        assigned = originals_of(state).keys()
        columns = self.columns
        # These are written only if the caller has assigned them, and not because the object was read with them.
        skipped = columns.overwritten - assigned
        # If another Session has read the object, its JSON values have no fingerprints, and an in-place change leaves no
        # trace. Such a value may have been changed, so it is not skipped.
        if skipped and self._model.documents:
            skipped -= set(self._model.documents) - get_documents(state).keys()
        skipped |= columns.fixed | set(self._model.keys)
        skipped |= self.list_omitted(entity)
        unset = self._unset_if_none if state.key is None else set[str]()
        # Encoding a None raises the error that names the required column.
        self.encode(
            {name: None for name in self._required_values - unset - skipped if state.dict.get(name, ...) is None}
        )
        nones = self._written_nones - unset
        return {
            name: value
            for name, value in state.dict.items()
            if name in self._model.columns and name not in skipped and (value is not None or name in nones)
        }

    def list_omitted(self, entity: M) -> set[str]:
        """Return the columns that the caller has not set, even if an earlier write has filled them in."""
        state = instance_state(entity)
        if state.key is not None:
            filled: set[str] | None = vars(state).get("info", {}).get(OMITTED)
            return filled.difference(originals_of(state), changed_since_read(state)) if filled else set()
        values = state.dict
        omitted = self._model.columns.keys() - values.keys()
        omitted.update(name for name in self._unset_if_none if values.get(name) is None)
        return omitted | list_instant_defaults(entity)

    def list_all_omitted(self, states: Sequence[InstanceState[Any]], rows: Sequence[dict[str, Any]]) -> list[set[str]]:
        """Like `list_omitted`, for constructed objects. Those with the same attributes share their result."""
        if self._unset_if_none or any("info" in vars(state) for state in states):
            return [self.list_omitted(cast("M", state.obj())) for state in states]
        shapes = [tuple(row) for row in rows]
        by_shape = {shape: self._model.columns.keys() - shape for shape in set(shapes)}
        return [by_shape[shape] for shape in shapes]

    def duplicate_key(self, keys: Names) -> InvalidInputError:
        error = InvalidInputError(
            f"entities has two {self._model.name} objects with the same {', '.join(keys)}; pass one for each key",
            field="entities",
        )
        vars(error)[REPEATED_KEY] = keys
        return error

    def find_key(self, entity: M) -> list[Any]:
        """Return the primary key that an object shows, even if it is expired."""
        state = instance_state(entity)
        stored = state.identity or [None] * len(self._model.keys)
        return [state.dict.get(name, value) for name, value in zip(self._model.keys, stored, strict=True)]

    def find_expected_version(self, entity: M) -> Any:
        """Return the version that an object's row must have, or None if it is unknown.

        That is the version which was read, unless the caller has assigned another, such as that of a web form.

        Raises:
            InvalidInputError: The caller has increased a version that the write assigns, or given it another type.
        """
        state = instance_state(entity)
        if (name := self.columns.version) is None:
            return None
        shown = state.dict.get(name)
        read = originals_of(state).get(name, NO_VALUE) if state.key is not None else NO_VALUE
        # The application assigns the next version itself, so the row must still have the one that was read.
        if read is not NO_VALUE and (name in self.columns.writable or is_sql(cast("type", shown.__class__))):
            return read
        if shown is None or is_sql(cast("type", shown.__class__)):
            return shown
        field = self._model.values[name].field
        if name in self.columns.ours or self._model.counts_versions:
            # The caller may have written `node.version += 1`. If another writer has just stored that version, the
            # comparison would succeed and hide the conflict. A form's version that is one higher looks the same, so
            # both are refused.
            if validation.integer(field, shown, 0, 2**63 - 1) - 1 == read:
                raise InvalidInputError(
                    f"{field} was increased by one, but the write assigns it; call flag_modified on a column to force "
                    "a new version, or read the object again",
                    field=field,
                )
        elif read is not NO_VALUE and name in self._model.checked_columns:
            self._send[name](shown)
        return shown

    def check_version(self, expected: object, row: Mapping[str, Any]) -> None:
        """Raise `ConflictError` if a version is expected, and the row has another."""
        if expected is not None and (name := self.columns.version) is not None and row[name] != expected:
            model = self._model
            key = [row[part] for part in model.keys]
            raise ConflictError(
                f"the {model.name} {model.describe_key(key)} was read in version {expected}, but has version "
                f"{row[name]}; read it and change it again",
                actual=row[name],
                compared=(model.name, key[0] if len(key) == 1 else tuple(key), expected),
            )

    def assignments(self, values: Mapping[Any, Any]) -> dict[str, Any]:
        """Return the `values` argument of `update_many`, keyed by attribute name.

        Raises:
            InvalidInputError: `values` is empty, or has a key that is not an attribute that `update_many` can set.
        """
        model = self._model
        columns = self.columns
        if not isinstance(values, Mapping) or not values:
            raise InvalidInputError("values must map at least one attribute or name to its new value", field="values")
        named = {self._name(attribute): value for attribute, value in values.items()}
        if invalid := named.keys() - (columns.writable - set(model.keys)):
            raise InvalidInputError(
                f"values must be columns of {model.name}, except its primary key, its version and generated columns; "
                f"remove {', '.join(sorted(invalid))}",
                field="values",
            )
        return named

    def check_patch(self, values: Mapping[Any, Any]) -> dict[str, Any]:
        """Return the `values` argument of `patch`, keyed by attribute name.

        Raises:
            InvalidInputError: A key of `values` is not an attribute that `patch` can set.
        """
        model = self._model
        if not isinstance(values, Mapping):
            raise validation.wrong_type("values", values, "a mapping of attribute names to values")
        named = {self._name(attribute): value for attribute, value in values.items()}
        for name in named:
            is_writable = name in self.columns.writable and (
                name != self.columns.version or self.columns.is_version_assigned
            )
            # The table of a joined subclass may have its own attribute for the primary key.
            if not is_writable or name in model.keys or model.columns[name].primary_key:
                field = f"{model.name}.{name[:80]}"
                raise InvalidInputError(
                    f"{field} is not a column that patch can change; pass only columns of {model.name}, except its "
                    "primary key, its version and generated columns",
                    field=field,
                )
        return named

    def check_if_version(self, version: object) -> None:
        """Reject an `if_version` that no row can have, such as the text of a header for an integer column."""
        model = self._model
        if version is None:
            return
        if (name := self.columns.version) is None:
            raise InvalidInputError(
                f"{model.name} has no version to compare; give it a version_id_col, or omit if_version",
                field="if_version",
            )
        if isinstance(model.columns[name].type, sa.Integer):
            validation.integer("if_version", version)

    def _name(self, attribute: Any) -> str:
        is_own = issubclass(self._model.model, getattr(attribute, "class_", type))
        name = str(getattr(attribute, "key", attribute) if is_own else attribute)
        return LABELS if name == "labels" and has_library_labels(self._model.model) else name

    def encode(self, values: Mapping[str, Any]) -> Sent:
        """Validate values and return them encoded for sending."""
        send = self._send
        nulls = self._sent_as_null
        sent = {name: None if value is None and name in nulls else send[name](value) for name, value in values.items()}
        for name, other in self.columns.differing:
            if other in sent and sent[other] == sent.get(name):
                field = f"{self._model.name}.{name}"
                raise InvalidInputError(f"{field} must not be the same as {other} ({sent[other]!r})", field=field)
        return sent

    def _or_default(self, attributes: Mapping[str, Any], name: str) -> Any:
        value = attributes.get(name)
        default = self.columns.defaults.get(name)
        if value is None and default is not None:
            return copy_default(default(None), self._model.columns[name])
        return value


preparer_of: Callable[[ModelInfo[Any]], WritePreparer[Any]] = cache(WritePreparer)


@cache
def require_preparer(model: ModelInfo[Any]) -> WritePreparer[Any]:
    """Return the preparer for a repository's write, which, unlike a flush, needs a table whose rows it can lock."""
    if not isinstance(model.mapper.local_table, (sa.Table, sa.Join)):
        raise InvalidInputError(
            f"{model.name} is mapped to a query and has no table to write to; use the repository of a subclass, or "
            "change its objects in a unit of work",
            field="model",
        )
    return preparer_of(model)


def takes_context(default: Any) -> bool:
    """Return whether a column's default function takes SQLAlchemy's execution context as an argument.

    A default function without arguments is recognized by the wrapper that SQLAlchemy puts around it.
    """
    if default is None or not default.is_callable:
        return False
    return getattr(default.arg, "__globals__", {}).get("__name__") != sa.ColumnDefault.__module__


class Columns:
    """A model's attributes, grouped by where their values come from."""

    def __init__(self, model: ModelInfo[Any]) -> None:
        self._model = model
        mapper = model.mapper
        columns = model.columns

        def named(test: Callable[[sa.Column[Any]], object]) -> set[str]:
            return {name for name, column in columns.items() if test(column)}

        self.ours = named(LIBRARY_OBJECTS.__contains__)
        """The attributes of the library's own columns, as opposed to those that an application has declared."""
        self.defaults: dict[str, Callable[[None], Any]] = {
            name: default.arg if default.is_callable else _always(default.arg)
            for name, column in columns.items()
            if (default := cast("Any", column.default)) is not None
            and (default.is_scalar or (default.is_callable and not takes_context(default)))
        }
        """The Python defaults that need no execution context."""
        fixed = named(
            lambda column: column.computed is not None or column.system or (column.identity and column.identity.always)
        )
        self.version = next(iter(named({mapper.version_id_col}.__contains__)), None)
        if self.version is not None and (mapper.version_id_generator or self.version in self.ours):
            fixed.add(self.version)
        self.fixed = fixed
        """The attributes that the caller cannot set."""
        self.decorated = {name for name, values in model.values.items() if values.is_decorated}
        self.writable = columns.keys() - fixed
        self.json_nulls = named(lambda column: column.type.should_evaluate_none)
        """The attributes for which None is stored as a value, such as JSON null, instead of SQL NULL."""
        optional = named(lambda column: column.nullable or is_labels(column))
        self.required = self.ours & self.writable - optional - self.defaults.keys()
        self.overwritten = fixed | named(lambda column: column.onupdate or column.server_onupdate)
        """The attributes that are set automatically on every write, regardless of the object's value."""
        self.is_version_assigned = self.version is not None and self.version not in self.overwritten
        """Whether the application assigns the versions itself."""
        self.identities = named(lambda column: column.identity) & fixed
        """The attributes of the columns that are GENERATED ALWAYS AS IDENTITY."""
        constraints = (constraint for table in mapper.tables for constraint in getattr(table, "constraints", ()))
        deferred = [key for key in constraints if _is_unique(key) and (key.initially or "").upper() == "DEFERRED"]
        self.deferred = named({column for key in deferred for column in key.columns}.__contains__)
        """The attributes of the unique keys that only the commit checks."""
        self.differing = [(name, other) for name in self.ours if (other := columns[name].info.get("differs_from"))]
        """The pairs of attributes whose values must not be equal."""
        self.filled_in = (columns.keys() - set(model.keys)) & named(
            lambda column: any(
                source is not None
                for source in (column.default, column.server_default, column.onupdate, column.server_onupdate)
            )
        )
        """The attributes that get a value from SQLAlchemy or from the database."""
        self._unique_keys: dict[Names, bool] = {}
        """The keys that `unique` has accepted, and whether each is NULLS NOT DISTINCT."""

    def names_of(self, attributes: Iterable[Any]) -> list[str]:
        """Return the attribute names, with an empty string for each item that is not an attribute of the model."""
        model = self._model.model
        mapped = self._model.mapper.attrs
        names: list[str] = []
        for item in attributes:
            attribute = getattr(model, item) if isinstance(item, str) and item in mapped else item
            is_own = issubclass(model, getattr(attribute, "class_", type))
            names.append(str(getattr(attribute, "key", "")) if is_own else "")
        return names

    def unique(self, by: Iterable[Any] | None) -> tuple[Names, bool]:
        """Return the attribute names of the unique key `by`, and whether the key is NULLS NOT DISTINCT.

        Raises:
            InvalidInputError: The attributes in `by` do not form a unique key of the model.
        """
        if by is None:
            return self._model.keys, False
        names = tuple(dict.fromkeys(self.names_of(attribute_list(by))))
        if names not in self._unique_keys:
            keys = self._find_unique_keys(names)
            self._unique_keys[names] = any(key.dialect_kwargs.get("postgresql_nulls_not_distinct") for key in keys)
        return names, self._unique_keys[names]

    def _find_unique_keys(self, names: Names) -> list[Any]:
        """Return the constraints and indexes that make these attributes unique, or raise if there are none."""
        model = self._model
        columns = {model.columns.get(name) for name in names}
        tables: list[Any] = [table for table in model.mapper.tables if isinstance(table, sa.Table)]
        declared = [constraint for table in tables for constraint in (*table.constraints, *table.indexes)]
        mapped = {column for name in names if name in model.columns for column in model.mapper.attrs[name].columns}
        keys = [
            constraint for constraint in declared if _is_unique(constraint) and mapped.issuperset(constraint.columns)
        ]
        if None in columns or not keys:
            raise InvalidInputError(
                f"by must be attributes of {model.name} that are declared to be unique together", field="by"
            )
        return keys


def attribute_list(by: Any) -> list[Any]:
    """Return the `by` argument of `put` as a list. A single attribute or name is accepted too."""
    is_single = isinstance(by, str) or hasattr(by, "__clause_element__")
    return validation.many("by", [by] if is_single else by)


def _always(value: object) -> Callable[[None], Any]:
    return lambda _: value


def _is_unique(declared: Any) -> bool:
    """Return whether a constraint or index is unique, is not partial, and covers only plain columns."""
    if isinstance(declared, sa.Index):
        is_plain = all(isinstance(expression, sa.Column) for expression in declared.expressions)
        return declared.unique and is_plain and declared.dialect_kwargs.get("postgresql_where") is None
    return isinstance(declared, (sa.UniqueConstraint, sa.PrimaryKeyConstraint)) and len(declared.columns) > 0
