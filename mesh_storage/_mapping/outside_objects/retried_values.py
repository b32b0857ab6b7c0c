"""Refuse a retry that would repeat an edit of an outside object, because the rollback could not undo that edit."""

from typing import Any, cast

from sqlalchemy.orm import InstanceState
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._mapping.mutation_tracking import fingerprint_unchecked
from mesh_storage._mapping.outside_objects.caller_objects import CallerObjects
from mesh_storage.errors import ConflictError, InvalidInputError


class RetriedValues:
    """The edits that failed attempts have left in objects from outside."""

    def __init__(self) -> None:
        self._seen: dict[int, tuple[str, Any, bytes]] = {}
        """The dicts and lists of those objects. No event reports their changes."""
        self._assigned: dict[tuple[InstanceState[Any], str], Any] = {}
        """The values that other threads or tasks have assigned."""

    def prepare_retry(self, objects: CallerObjects) -> None:
        """Undo the edits of a failed attempt, and record those that cannot be undone."""
        self._seen |= {
            id(cast("object", value)): (f"{type(entity).__name__}.{name}", value, fingerprint_unchecked(value))
            for entity in objects.undo_edits()
            for name, value in instance_state(entity).dict.items()
            if isinstance(value, (dict, list)) and name in instance_state(entity).mapper.columns
        }
        self._assigned |= objects.scopes.kept_assignments

    def check(self, objects: CallerObjects) -> None:
        """Raise if the current attempt may have repeated such an edit."""
        for field, value, form in self._seen.values():
            if fingerprint_unchecked(value) != form:
                raise _refuse(field, "in place")
        for (state, name), value in objects.scopes.list_assignments_by_others().items():
            if self._assigned.get((state, name), value) != value:
                raise _refuse(f"{state.class_.__name__}.{name}", "by another thread or task")
        # This attempt has written an outside object whose JSON value was changed in place, and which no earlier attempt
        # has recorded. Either the caller or the work may have made that change. Only a further attempt can tell,
        # because the work would then change the value again.
        if any(id(value) not in self._seen for value in objects.scopes.changed_in_place):
            message = "an earlier attempt may have changed a JSON value in place; read the object inside the function"
            raise ConflictError(message, retryable=True)


def _refuse(field: str, how: str) -> InvalidInputError:
    message = f"{field} was changed {how}, which a retry cannot undo; read the object inside the function"
    return InvalidInputError(message, field=field)
