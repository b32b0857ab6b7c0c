"""The repository of routes: the configured network paths between nodes."""

from functools import cache
from typing import Any

import sqlalchemy as sa

from mesh_storage._call_modes import reads
from mesh_storage._features.nodes.filters import ROUTES, RouteDirection, build_route_conditions, check_direction
from mesh_storage._mapping import validation
from mesh_storage._mapping.criteria_cache import Query
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.pagination import Listing
from mesh_storage.aio.repositories.model import AsyncModelRepository
from mesh_storage.models.infrastructure import RouteT


@cache
def _select_routes(model: ModelInfo[Any], direction: RouteDirection, *, has_target: bool) -> Query:
    """Select the routes of node `a`, optionally only those whose other end is node `b`.

    The two directions are combined with UNION ALL rather than OR, so that each direction uses its own index.
    """
    a = sa.bindparam("a", type_=sa.Text)
    b = sa.bindparam("b", type_=sa.Text)
    conditions = build_route_conditions(direction, a, b if has_target else None)
    # OFFSET keeps the planner from walking the primary key, which has the requested order.
    both = sa.union_all(*(model.selected.where(condition).offset(sa.literal_column("0")) for condition in conditions))
    return model.query(both.order_by(both.selected_columns.route_id))


class AsyncRouteRepository(AsyncModelRepository[RouteT]):
    """The repository of routes."""

    _model: ModelInfo[Any] = ROUTES

    @reads
    async def between(self, a: str, b: str) -> list[RouteT]:
        """Return the routes from node `a` to node `b`, including bidirectional ones from `b` to `a`, in id order."""
        ends = {"a": validation.text("a", a, 255), "b": validation.text("b", b, 255)}
        return await self._read_routes("out", ends)

    @reads
    async def for_node(self, node_id: str, *, direction: RouteDirection = "out") -> list[RouteT]:
        """Return the routes of a node, in id order.

        Args:
            node_id: The id of the node.
            direction: `"out"`, `"in"` or `"both"`. Bidirectional routes are always included.
        """
        return await self._read_routes(check_direction(direction), {"a": validation.text("node_id", node_id, 255)})

    async def _read_routes(self, direction: RouteDirection, ends: dict[str, str]) -> list[RouteT]:
        def build_listing() -> Listing[RouteT]:
            matches = sa.or_(*build_route_conditions(direction, ends["a"], ends.get("b")))
            return Listing(self._model, [matches], None, is_paged=False)

        query = _select_routes(self._model, direction, has_target="b" in ends)
        return await self._choose_reader().look_up(query.bound(ends), build_listing, (), None)
