"""The repository of routes: the configured network paths between nodes."""

from __future__ import annotations

from functools import cache
from typing import Any

import sqlalchemy as sa

from mesh_storage.aio.repositories.model import AsyncModelRepository
from mesh_storage.models import Route
from mesh_storage.models.type_variables import RouteT
from mesh_storage.orm.criteria_cache import Query
from mesh_storage.orm.listeners import READS
from mesh_storage.orm.model_info import Model, model_of
from mesh_storage.tables import validation

_ROUTES = model_of(Route)


def _directions(a: Any, b: Any) -> list[Any]:
    """Return two SQL conditions: one for routes from node `a`, and one for bidirectional routes to node `a`.

    If `b` is not None, the other end of the route must be node `b`.
    """
    source, target, bidirectional = (
        _ROUTES.columns[name] for name in ("source_node_id", "target_node_id", "bidirectional")
    )
    if b is None:
        return [source == a, sa.and_(target == a, bidirectional)]
    return [sa.and_(source == a, target == b), sa.and_(target == a, source == b, bidirectional)]


@cache
def _leading_from(model: Model[Any], *, has_target: bool) -> Query:
    """Select the routes from node `a`, optionally only those to node `b`.

    The two directions are combined with UNION ALL rather than OR, so that each direction uses its own index.
    """
    a, b = sa.bindparam("a", type_=sa.Text), sa.bindparam("b", type_=sa.Text)
    both = sa.union_all(*map(model.selected.where, _directions(a, b if has_target else None)))
    return model.query(both.order_by(both.selected_columns.route_id))


class AsyncRouteRepository(AsyncModelRepository[RouteT]):
    """The repository of routes."""

    _model: Model[Any] = _ROUTES

    async def between(self, a: str, b: str) -> list[RouteT]:
        """Return the routes from node `a` to node `b`, including bidirectional ones from `b` to `a`, in id order."""
        ends = {"a": validation.text("a", a, 255), "b": validation.text("b", b, 255)}
        return await self._leading(ends)

    async def for_node(self, node_id: str) -> list[RouteT]:
        """Return the routes that start at a node, and the bidirectional ones that end there, in id order."""
        return await self._leading({"a": validation.text("node_id", node_id, 255)})

    async def _leading(self, ends: dict[str, str]) -> list[RouteT]:
        if self._needs_session(READS):
            return await self.list(sa.or_(*_directions(ends["a"], ends.get("b"))))
        rows = await self._transaction.fetch_all(*_leading_from(self._model, has_target="b" in ends).bound(ends))
        return list(self._model.load(rows))
