"""The repository of routes: the configured network paths between nodes."""

from __future__ import annotations

from functools import cache
from typing import Any

import sqlalchemy as sa

from mesh_storage.aio.repositories.models import AsyncModelRepository
from mesh_storage.models import Route
from mesh_storage.models.type_variables import RouteT
from mesh_storage.statements import checks
from mesh_storage.statements.mapped.model import Model, model_of
from mesh_storage.statements.mapped.queries import Query


@cache
def _leading_from(model: Model[Any], *, has_target: bool) -> Query:
    """Select the routes from node `a`, optionally only those to node `b`.

    The two directions are combined by UNION ALL, so that each uses its own index, which a single OR would not.
    """
    source, target = model.columns["source_node_id"], model.columns["target_node_id"]
    a, b = sa.bindparam("a", type_=sa.Text), sa.bindparam("b", type_=sa.Text)
    forward = model.selected.where(source == a, *([target == b] if has_target else []))
    backward = model.selected.where(target == a, model.columns["bidirectional"], *([source == b] if has_target else []))
    both = sa.union_all(forward, backward)
    return model.query(both.order_by(both.selected_columns.route_id))


class AsyncRouteRepository(AsyncModelRepository[RouteT]):
    """The repository of routes."""

    _model: Model[Any] = model_of(Route)

    async def between(self, a: str, b: str) -> list[RouteT]:
        """Return the routes from node `a` to node `b`, including bidirectional ones from `b` to `a`, in id order."""
        ends = {"a": checks.text("a", a, 255), "b": checks.text("b", b, 255)}
        rows = await self._transaction.fetch_all(*_leading_from(self._model, has_target=True).bound(ends))
        return list(self._model.load(rows))

    async def for_node(self, node_id: str) -> list[RouteT]:
        """Return the routes that start at a node, and the bidirectional ones that end there, in id order."""
        end = {"a": checks.text("node_id", node_id, 255)}
        rows = await self._transaction.fetch_all(*_leading_from(self._model, has_target=False).bound(end))
        return list(self._model.load(rows))
