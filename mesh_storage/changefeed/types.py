"""What `watch` yields: which aggregates can be watched, a change, and a batch of them."""

from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias, cast

from mesh_storage.errors import InvalidInputError
from mesh_storage.models import ConfigEntry, Mesh, Node, NodeState, Route, RoutingEntry, StateEntry
from mesh_storage.orm.model_info import Model, model_of
from mesh_storage.pickle_compat import pickled_in
from mesh_storage.tables.sql import TableStatements

Entry: TypeAlias = Mesh | Node | NodeState | Route | StateEntry | ConfigEntry | RoutingEntry | dict[str, Any] | Any
"""One of ours, an object of a service's model, or a row of its table: its values by the names of the columns."""
Watchable: TypeAlias = str | type[Any]
"""The name of a repository or of a service's own table, or a model."""

AGGREGATES: dict[str, TableStatements[Any]] = {
    "meshes": TableStatements(Mesh),
    "nodes": TableStatements(Node),
    "routes": TableStatements(Route),
    "state": TableStatements(StateEntry),
    "runtime_config": TableStatements(ConfigEntry),
    "routing_table": TableStatements(RoutingEntry),
    "node_states": TableStatements(NodeState),
}
"""What can be watched, by the names of the repositories; of the node states, those of lost nodes."""


def name_of(aggregate: Any) -> Any:
    """Return what changes call a model: the name of our repository, or of its table; a name as it is."""
    if not isinstance(aggregate, type):
        return aggregate
    model: Model[Any] = model_of(cast("Any", aggregate))
    if (
        model.mapper.polymorphic_on is not None
        or not model.has_one_table
        or any(each.type.column_expression(each) is not None for each in model.columns.values())
    ):
        refusal = (
            f"{model.name} shares its table with other classes, has several tables, or has a column that the server "
            "decodes; watch the table by its name"
        )
        raise InvalidInputError(refusal, field="aggregates")
    return next((name for name, each in AGGREGATES.items() if each.table is model.table), model.table.fullname)


@pickled_in()
class Change(NamedTuple):
    """The last change of a key in a batch."""

    aggregate: str
    """The name of the repository, such as `state`, or of a service's own table."""
    key: str
    """The key of the aggregate: its id, key or destination. Of an own table it is the primary key as text, and if that
    has several columns, a JSON array."""
    version: int
    """The version of the row, or the number of its deletion, which is larger. Of an own table or a node state it is the
    number of the change, and 1 in the first batch."""
    entry: Entry | None
    """The aggregate at the moment of the batch; None if it was deleted, had expired, or is a node no longer lost."""


@pickled_in()
@dataclass(frozen=True, slots=True)
class Batch:
    """All keys that changed since a cursor, each with its last change, as of one moment."""

    changes: list[Change]
    """In the order in which the keys changed last."""
    cursor: str
    """Where to go on after this batch. Its format is opaque."""
    more: bool = False
    """Whether further parts of the same batch follow, as `watch` splits a large one; `cursor` is then still the one
    before all of it."""
