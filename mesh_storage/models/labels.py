"""The `Node.labels` attribute, which stores its value in the mapped attribute `Node.mesh_labels`.

`labels` itself is not mapped, so an application can use that name for its own column, relationship or backref.
SQLAlchemy's `MutableDict` is not used, because its load listener would take every read of a node off the fast path.
"""

from collections.abc import Callable
from functools import cache
from inspect import getattr_static
from typing import Any, cast

from sqlalchemy import event
from sqlalchemy.orm import InstrumentedAttribute
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import STATE, RenamedAttribute, get_annotations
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
        elif attributes.get(LABELS) is None and labels and not before:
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


class _LabelsExpression(RenamedAttribute):
    __slots__ = ()
    inherit_cache = True
    result_name = "labels"


_rename = cache(_LabelsExpression.of)


class LabelsAttribute:
    """The descriptor behind `Node.labels`."""

    def __init__(self, model: type) -> None:
        self._model: Any = model
        event.listen(model, "after_mapper_constructed", self._prefer_mixin, propagate=True)

    def _prefer_mixin(self, _mapper: object, subclass: type) -> None:
        """Keep the unmapped `labels` of a mixin visible, even if the mixin follows `Node` in the list of bases."""
        for base in subclass.__mro__:
            if base is not self._model and "labels" in vars(base) and has_library_labels(subclass):
                type.__setattr__(subclass, "labels", vars(base)["labels"])

    def __get__(self, node: object, owner: type) -> Any:
        if node is None:
            # SQLAlchemy would not map a mixin's column or a bare annotation if this descriptor appeared to override it.
            if any(_declares_labels(base) for base in owner.__mro__ if base not in self._model.__mro__):
                return cast("Any", super(self._model, owner)).labels
            mapped = getattr(owner, LABELS)
            return _rename(cast("Any", mapped)) if isinstance(mapped, InstrumentedAttribute) else mapped
        attributes = vars(node)
        value: Any = getattr(node, LABELS) if STATE in attributes else attributes.get(LABELS)
        if value is not None and (getattr(value, "node", None) is node or not isinstance(value, dict)):
            return value
        stored = cast("Any", value)
        labels = TrackedLabels(stored or ())
        labels.node = node
        if value is not None:  # Reading unset labels must not set them, or `put` would clear the stored labels.
            attributes[LABELS] = labels
        return labels

    def __set__(self, node: object, labels: object) -> None:
        setattr(node, LABELS, {} if labels is None and instance_state(node).has_identity else labels)


def copy_assigned_labels(entity: object) -> None:
    """Give a node that has been written its own labels, because the caller may reuse the dict that it has assigned."""
    attributes = vars(entity)
    labels: Any = attributes.get(LABELS)
    if labels is None or getattr(labels, "node", None) is entity:
        return
    if is_labels(instance_state(entity).mapper.columns.get(LABELS)):
        attributes[LABELS] = dict(labels)


def _declares_labels(base: type) -> bool:
    return "labels" in vars(base) or "labels" in get_annotations(base)


def has_library_labels(model: type) -> bool:
    """Return whether a class is a node class whose `labels` attribute the application has not replaced."""
    return isinstance(getattr_static(model, "labels", None), LabelsAttribute)
