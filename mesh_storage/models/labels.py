"""The hybrid `Node.labels`, which stores its value in the mapped attribute `Node.mesh_labels`.

`labels` itself is not mapped, so a subclass can use that name for its own column or relationship.
SQLAlchemy's `MutableDict` is not used, because its load listener would take every read of a node off the fast path.
"""

from annotationlib import Format, get_annotations
from collections.abc import Callable, MutableMapping
from inspect import getattr_static
from typing import Any, cast

from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import STATE, ColumnHybrid
from mesh_storage.errors import ConfigurationError
from mesh_storage.models.inspection import LABELS, is_labels

MAX_LABELS = 64
"""The maximum number of labels on one node."""
LABELS_CHECK = (
    f"{LABELS} = '{{}}' OR jsonb_typeof({LABELS}) = 'object' "
    f"""AND NOT {LABELS} @? 'strict $.* ? (@.type() != "string")' """
    f"AND jsonb_array_length(jsonb_path_query_array({LABELS}, '$.*')) <= {MAX_LABELS}"
)


def _track(change: Callable[..., Any]) -> Any:
    """Wrap a method of `dict` so that SQLAlchemy sees the change as an assignment, with the old value as history."""

    def tracked(labels: TrackedLabels, /, *args: Any, **kwargs: Any) -> Any:
        if labels.node is None:
            return change(labels, *args, **kwargs)
        attributes = vars(labels.node)
        before = dict(labels)
        result = change(labels, *args, **kwargs)
        if attributes.get(LABELS) is labels:
            attributes[LABELS] = before
            setattr(labels.node, LABELS, labels)
        # The labels were unset, or a query has replaced them with equal ones since the caller took this dict.
        elif labels != before and (attributes.get(LABELS) or {}) == before:
            setattr(labels.node, LABELS, labels)
        return result

    return tracked


class TrackedLabels(dict[str, str]):
    """A dict that marks its node as modified when it changes. Copies and pickles of it are plain dicts."""

    node: object = None

    __setitem__ = _track(dict[str, str].__setitem__)
    __delitem__ = _track(dict[str, str].__delitem__)
    __ior__ = _track(dict[str, str].__ior__)
    clear = _track(dict[str, str].clear)
    pop = _track(dict[str, str].pop)
    popitem = _track(dict[str, str].popitem)
    setdefault = _track(dict[str, str].setdefault)
    update = _track(dict[str, str].update)

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)


def _get_labels(node: Any) -> Any:
    attributes = node.__dict__
    value: Any = getattr(node, LABELS) if STATE in attributes else attributes.get(LABELS)
    if value is not None and (getattr(value, "node", None) is node or not isinstance(value, dict)):
        return value
    labels = TrackedLabels(cast("Any", value) or ())
    labels.node = node
    if value is not None:  # Reading unset labels must not set them, or `put` would clear the stored labels.
        attributes[LABELS] = labels
    return labels


def _set_labels(node: Any, labels: object) -> None:
    setattr(node, LABELS, {} if labels is None and instance_state(node).has_identity else labels)


def _get_column(model: Any) -> Any:
    return getattr(model, LABELS)


def _rename_in_row(cls: Any, mapping: MutableMapping[str, Any], value: object) -> None:  # noqa: ARG001
    mapping[LABELS] = value


_get_labels.__name__ = "labels"  # A hybrid takes its name, and that of its result column, from its getter.
LABELS_HYBRID: Any = ColumnHybrid(_get_labels, _set_labels, expr=_get_column, bulk_dml_setter=_rename_in_row)


def check_not_hidden(model: type, base: type) -> None:
    """Refuse a subclass of `base` whose mixin declares its own `labels`, which SQLAlchemy would silently leave out."""
    for mixin in model.__mro__[1:]:
        annotation = str(get_annotations(mixin, format=Format.STRING).get("labels"))
        is_declared = "labels" in vars(mixin) or "Mapped" in annotation
        if is_declared and not issubclass(base, mixin) and has_library_labels(model):
            raise ConfigurationError(
                f"{base.__name__}.labels would hide {mixin.__name__}.labels in {model.__name__}; declare labels in the "
                f"body of {model.__name__}, or give it a value in the mixin and list the mixin before {base.__name__}"
            )


def check_validators(model: Any) -> None:
    """Refuse `@validates("labels")`, which SQLAlchemy would never call, because the hybrid is not mapped."""
    if "labels" in model.__mapper__.validators and has_library_labels(model):
        raise ConfigurationError(f'{model.__name__} has a validator of labels; declare it with @validates("{LABELS}")')


def copy_assigned_labels(entity: object) -> None:
    """Give a node that has been written its own labels, because the caller may reuse the dict that it has assigned."""
    attributes = vars(entity)
    labels: Any = attributes.get(LABELS)
    if labels is None or getattr(labels, "node", None) is entity:
        return
    if is_labels(instance_state(entity).mapper.columns.get(LABELS)):
        attributes[LABELS] = dict(labels)


def has_library_labels(model: type) -> bool:
    """Return whether a class is a node class whose `labels` attribute the application has not replaced."""
    return getattr_static(model, "labels", None) is LABELS_HYBRID
