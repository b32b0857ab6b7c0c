"""The filters that select nodes, which `listing.py` converts to SQL, and the directions that select their routes."""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Iterable
from types import EllipsisType
from typing import Any, Literal, TypedDict, get_args

import sqlalchemy as sa

from mesh_storage._features.nodes.selectors import Selector
from mesh_storage._mapping import validation
from mesh_storage._mapping.model_info import model_of
from mesh_storage.errors import InvalidInputError
from mesh_storage.models import Route

NodeOrder = Literal["id", "name", "created", "last_seen"]
"""The named sort orders for nodes."""

ROUTES = model_of(Route)

RouteDirection = Literal["out", "in", "both"]
"""The direction of a route as seen from a node."""
_DIRECTIONS = get_args(RouteDirection)


class NodeFilters(TypedDict, total=False):
    """The keyword arguments that select nodes. A node must match all of them.

    None matches NULL in `mesh_id`, `status` and `region_id`, so omit those to accept any value. The other filters
    ignore None.
    """

    mesh_id: str | None
    """Select the nodes of this mesh."""
    status: str | Iterable[str] | None
    """One or several statuses. `connected` is short for `STATUS_CONNECTED`."""
    region_id: str | None
    """Select the nodes in this region."""
    name_contains: str | None
    """Select nodes whose name contains this string, ignoring case. `%` and `_` match literally."""
    selector: Selector | None
    """Select nodes whose labels match a mapping such as `{"site": "ams"}`, or a string in Kubernetes' syntax such as
    `"site in (ams,fra),role=gateway,!retired"`."""
    lost: bool | None
    """If True, select the nodes that are marked as lost. If False, select all others, including those that have never
    reported.
    """


def check_mesh_id(mesh_id: str | EllipsisType | None) -> dict[str, str | None]:
    """Return the `mesh_id` argument of `get_by_name` as a filter, which is empty if the argument was omitted."""
    return {} if mesh_id is ... else {"mesh_id": None if mesh_id is None else validation.text("mesh_id", mesh_id)}


def takes_filters[Method: Callable[..., Any]](method: Method) -> Method:
    """Spell out `**filters` in a method's signature, for `help()`, mocks and the reference."""
    signature = inspect.signature(method, annotation_format=Format.STRING)
    self, criteria, *options, _ = signature.parameters.values()
    filters = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=..., annotation=hint)
        for name, hint in get_annotations(NodeFilters, format=Format.STRING).items()
    ]
    vars(method)["__signature__"] = signature.replace(parameters=[self, criteria, *filters, *options])
    return method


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
