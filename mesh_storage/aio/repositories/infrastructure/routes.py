"""The repository of routes: the configured network paths between nodes."""

from __future__ import annotations

from typing import Any

from sqlalchemy import ColumnElement, CompoundSelect, bindparam, union_all

from mesh_storage.aio.repositories.models import AsyncModelRepository
from mesh_storage.models import Route
from mesh_storage.postgres.statement import Statement
from mesh_storage.statements import checks
from mesh_storage.statements.mapped.model import model_of

_ROUTES = model_of(Route)
_TABLE = _ROUTES.table
_SOURCE, _TARGET = _TABLE.c.source_node_id, _TABLE.c.target_node_id


def _both(there: ColumnElement[bool], back: ColumnElement[bool]) -> CompoundSelect[Any]:
    """Combine two conditions by UNION ALL, so that each uses its own index, which a single OR would not."""
    halves = _ROUTES.selected.where(there), _ROUTES.selected.where(back, _TABLE.c.route_bidirectional)
    return union_all(*halves).order_by(_TABLE.c.route_id.name)


_FOR_NODE = Statement(lambda: _both(_SOURCE == bindparam("node_id"), _TARGET == bindparam("node_id")))
_BETWEEN = Statement(
    lambda: _both(
        (_SOURCE == bindparam("a")) & (_TARGET == bindparam("b")),
        (_SOURCE == bindparam("b")) & (_TARGET == bindparam("a")),
    )
)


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
