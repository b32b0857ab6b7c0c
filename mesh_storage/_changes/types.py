"""The `Change` and `Batch` types that `watch` yields, and the library tables that can be watched."""

from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias, cast

from mesh_storage._mapping.model_info import ModelInfo, model_of
from mesh_storage._mapping.table_sql import TableStatements
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import ConfigEntry, Mesh, Node, NodeState, Route, RoutingEntry, StateEntry
from mesh_storage.models.aggregates import AGGREGATES

Entry: TypeAlias = Mesh | Node | NodeState | Route | StateEntry | ConfigEntry | RoutingEntry | dict[str, Any] | Any
"""An instance of a library or application model, or an application table row as a dict keyed by column name."""
Watchable: TypeAlias = str | type[Any]
"""A repository name, an application table name, or a model class."""

WATCHABLE: dict[str, TableStatements[Any]] = {
    aggregate.name: TableStatements(aggregate.model) for aggregate in AGGREGATES if aggregate.watched_since
}
"""The library tables that can be watched, keyed by repository name. `node_states` includes only lost nodes."""


def name_of(aggregate: Any) -> Any:
    """Return the name under which a model's changes are reported: its library repository name or its table name.

    An argument that is not a class is returned unchanged.
    """
    if not isinstance(aggregate, type):
        return aggregate
    model: ModelInfo[Any] = model_of(cast("Any", aggregate))
    if (
        model.mapper.polymorphic_on is not None
        or not model.has_one_table
        or any(column.type.column_expression(column) is not None for column in model.columns.values())
    ):
        message = (
            f"{model.name} shares its table with other classes, has several tables, or has a column that the server "
            "decodes; watch the table by its name"
        )
        raise InvalidInputError(message, field="aggregates")
    return next((name for name, aggregate in WATCHABLE.items() if aggregate.table is model.table), model.table.fullname)


class Change(NamedTuple):
    """The most recent change to one key within a batch."""

    aggregate: str
    """The name of the repository, such as `state`, or the name of an application table."""
    key: str
    """The id, key or destination of the changed object. For an application table, this is the primary key as a string,
    or a JSON array if the primary key has several columns."""
    version: int
    """The version of the row. For a deleted row, the value is larger than the row's last version. For application
    tables and node states, the value is the sequence number of the change, or 1 in the first batch."""
    entry: Entry | None
    """The object as of the batch's snapshot. None if the object was deleted or has expired, or if a lost node has
    recovered."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The most recent change to each key that changed after a cursor, read from one consistent snapshot."""

    changes: list[Change]
    """The changes, ordered by when each key last changed."""
    cursor: str
    """The opaque cursor from which to resume after this batch."""
    more: bool = False
    """True if `watch` has split a large batch and more parts follow. In that case, `cursor` still points to the
    position before the whole batch."""
