"""The library's aggregates. Backups, grants, health checks, gauges, the change feed and the reference use this list."""

from typing import NamedTuple

from mesh_storage.models import infrastructure, runtime
from mesh_storage.models.base import Entity
from mesh_storage.models.inspection import table_of


class Aggregate(NamedTuple):
    """A model that has its own repository."""

    name: str
    """The repository's name, as in `uow.nodes` and `watch("nodes")`."""
    model: type[Entity]
    since: str
    """The revision that creates the table."""
    watched_since: str | None = None
    """The revision that creates the triggers which log the table's changes, if there are any."""
    is_hot: bool = False
    """Whether the same rows are updated often, so that gauges report the table's dead rows and HOT updates."""

    @property
    def table_name(self) -> str:
        """The name of the model's table."""
        return table_of(self.model).name


AGGREGATES = (
    Aggregate("meshes", infrastructure.Mesh, since="0001", watched_since="0010"),
    Aggregate("nodes", infrastructure.Node, since="0001", watched_since="0010"),
    Aggregate("routes", infrastructure.Route, since="0001", watched_since="0010"),
    Aggregate("messages", runtime.Message, since="0001"),
    Aggregate("state", runtime.StateEntry, since="0001", watched_since="0010", is_hot=True),
    Aggregate("runtime_config", runtime.ConfigEntry, since="0001", watched_since="0010", is_hot=True),
    Aggregate("routing_table", runtime.RoutingEntry, since="0001", watched_since="0010", is_hot=True),
    Aggregate("node_states", runtime.NodeState, since="0001", watched_since="0021", is_hot=True),
    Aggregate("consensus_log", runtime.LogEntry, since="0001"),
)
