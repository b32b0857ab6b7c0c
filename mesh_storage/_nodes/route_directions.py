"""The conditions that select the routes of a node by their direction."""

from __future__ import annotations

from typing import Any, Literal, TypeAlias, get_args

import sqlalchemy as sa

from mesh_storage._mapping.model_info import model_of
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Route

ROUTES = model_of(Route)

RouteDirection: TypeAlias = Literal["out", "in", "both"]
"""Selects the routes that lead away from a node, to it, or either way. A bidirectional route leads both ways."""
_DIRECTIONS = get_args(RouteDirection)


def check_direction(direction: RouteDirection) -> RouteDirection:
    if direction not in _DIRECTIONS:
        raise InvalidInputError("direction must be 'out', 'in' or 'both'", field="direction")
    return direction


def build_route_conditions(direction: RouteDirection, a: Any, b: Any) -> list[Any]:
    """Return two SQL conditions for the routes of node `a`, one for each end of a route. No route matches both.

    If `b` is not None, the other end of the route must be node `b`.
    """
    source = ROUTES.columns["source_node_id"]
    target = ROUTES.columns["target_node_id"]
    near, far = (target, source) if direction == "in" else (source, target)
    forward = [near == a]
    backward = [far == a]
    if b is not None:
        forward.append(far == b)
        backward.append(near == b)
    if direction != "both":
        backward.append(ROUTES.columns["bidirectional"])
    return [sa.and_(*forward), sa.and_(*backward)]
