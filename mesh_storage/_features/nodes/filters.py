"""The filters that every method which selects nodes takes. `listing.py` converts them to SQL."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Literal, TypeAlias, TypedDict

from mesh_storage._features.call_modes import Method
from mesh_storage._features.nodes.selectors import Selector

NodeOrder: TypeAlias = Literal["id", "name", "created", "last_seen"]
"""The named sort orders for nodes: by id, by name, oldest first, or least recently seen first."""


class NodeFilters(TypedDict, total=False):
    """The keyword arguments that select nodes. A node must match all of them, and one that is None is ignored."""

    mesh_id: str | None
    """Select the nodes of this mesh."""
    status: str | Iterable[str] | None
    """Select nodes with this status, or with one of these statuses. As on the command line, `connected` is short for
    `STATUS_CONNECTED`."""
    region_id: str | None
    """Select the nodes in this region."""
    name_contains: str | None
    """Select nodes whose name contains this string, ignoring case. `%` and `_` match literally."""
    selector: Selector | None
    """Select nodes whose labels match a mapping such as `{"site": "ams"}`, or a string in Kubernetes' syntax such as
    `"site in (ams,fra),role=gateway,!retired"`."""
    lost: bool | None
    """If True, select the nodes that `node_states.mark_lost` has marked and that have not reported since. If False,
    select all others, including those that have never reported."""


def takes_filters(method: Method) -> Method:
    """Spell out `**filters` in a method's signature, for `help()`, mocks and the reference."""
    signature = inspect.signature(method)
    self, criteria, *options, _ = signature.parameters.values()
    filters = [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=hint.__forward_arg__)
        for name, hint in NodeFilters.__annotations__.items()
    ]
    vars(method)["__signature__"] = signature.replace(parameters=[self, criteria, *filters, *options])
    return method
