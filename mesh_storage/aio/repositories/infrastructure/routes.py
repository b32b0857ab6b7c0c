"""The repository of routes: the configured network paths between nodes."""

from __future__ import annotations

from mesh_storage.aio.repositories.models import AsyncModelRepository
from mesh_storage.models import Route
from mesh_storage.models.mapping import columns_of
from mesh_storage.postgres.statement import Statement
from mesh_storage.statements import checks
from mesh_storage.statements.mapped.model import model_of

_ROUTES = model_of(Route)
_SELECT = f"SELECT {', '.join(column.name for column in columns_of(Route))} FROM routes"


def _both(forth: str, back: str) -> Statement:
    """Combine two conditions by UNION ALL, so that each uses its own index, which a single OR would not."""
    return Statement(
        f"{_SELECT} WHERE {forth} UNION ALL {_SELECT} WHERE {back} AND route_bidirectional ORDER BY route_id"
    )


_FOR_NODE = _both("source_node_id = :node_id", "target_node_id = :node_id")
_BETWEEN = _both("source_node_id = :a AND target_node_id = :b", "source_node_id = :b AND target_node_id = :a")


class AsyncRouteRepository(AsyncModelRepository[Route]):
    """The repository of routes."""

    _model = _ROUTES

    async def between(self, a: str, b: str) -> list[Route]:
        """Return the routes from node `a` to node `b`, including bidirectional ones from `b` to `a`, in id order."""
        ends = {"a": checks.text("a", a, 255), "b": checks.text("b", b, 255)}
        return list(_ROUTES.load(await self._transaction.fetch_all(_BETWEEN, ends)))

    async def for_node(self, node_id: str) -> list[Route]:
        """Return the routes that start at a node, and the bidirectional ones that end there, in id order."""
        end = {"node_id": checks.text("node_id", node_id, 255)}
        return list(_ROUTES.load(await self._transaction.fetch_all(_FOR_NODE, end)))
