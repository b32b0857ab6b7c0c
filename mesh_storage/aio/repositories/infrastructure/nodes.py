"""The repository of nodes, which may take part in the mesh."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable

from sqlalchemy import Text, bindparam, select

from mesh_storage.aio.repositories.base import AsyncListing
from mesh_storage.aio.repositories.infrastructure.base import AsyncInfrastructureRepository
from mesh_storage.models import Node, NodeState
from mesh_storage.postgres.statement import Row, Statement
from mesh_storage.postgres.timestamps import FIRST
from mesh_storage.statements import checks
from mesh_storage.statements.aggregates import LIMIT, Aggregate, Rows
from mesh_storage.statements.node_listings import NODES, NodeListing, NodeOrder, listing
from mesh_storage.statements.pages import Page, Position

_TABLE = NODES.table
_STATES = Aggregate(NodeState)
_BY_NAME = Statement(lambda: select(*NODES.stored).where(_TABLE.c.node_name == bindparam("name")))


def _with_state() -> Rows:
    by_id, by_name = _STATES.table.alias(), _STATES.table.alias()
    joined = _TABLE.outerjoin(by_id, by_id.c.node_id == _TABLE.c.node_id)
    joined = joined.outerjoin(by_name, by_name.c.node_id == _TABLE.c.node_name)
    behind = _TABLE.c.node_id > bindparam("after", type_=Text)
    states = [each.c[column.name] for each in (by_id, by_name) for column in _STATES.stored]
    found = select(*NODES.stored, *states).select_from(joined).where(behind)
    return found.order_by(_TABLE.c.node_id).limit(LIMIT)


_WITH_STATE = Statement(_with_state)


class AsyncNodeRepository(AsyncInfrastructureRepository[Node]):
    """The repository of nodes."""

    _aggregate = _infrastructure = NODES

    async def get_by_name(self, name: str) -> Node:
        """Return the node with this name.

        Raises:
            NotFoundError: There is none.
        """
        return self._get(name, await self._fetch_one(_BY_NAME, name=checks.text("name", name, 255)), by_name=True)

    async def page(
        self,
        *,
        status: str | Iterable[str] | None = None,
        region_id: str | None = None,
        name_contains: str | None = None,
        order_by: NodeOrder = "id",
        after: str | None = None,
        limit: int = 100,
    ) -> Page[Node]:
        """Return up to `limit` (at most 10,000) nodes in an order, starting after the cursor `after`.

        Args:
            status: Only nodes with this status, or one of several.
            region_id: Only nodes in this region.
            name_contains: Only nodes whose name contains this text, upper and lower case alike; `%` and `_` are text.
            order_by: `id`, `name`, `created` (the oldest first), or `last_seen`: the longest silent first, by the time
                of their state, and those without one last. That reads all nodes and states, and a node that reports
                meanwhile comes again on a later page.
            after: The cursor of a page in the same order and with the same filters.
            limit: The number of nodes.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        return await self._listed(listing(status, region_id, name_contains, order_by)).page(after, limit)

    def stream(
        self,
        *,
        status: str | Iterable[str] | None = None,
        region_id: str | None = None,
        name_contains: str | None = None,
        order_by: NodeOrder = "id",
        batch_size: int = 1000,
    ) -> AsyncGenerator[Node, None]:
        """Yield all nodes that `page` lists, with at most `batch_size` in memory."""
        return self._listed(listing(status, region_id, name_contains, order_by)).stream(batch_size)

    async def count(
        self,
        *,
        status: str | Iterable[str] | None = None,
        region_id: str | None = None,
        name_contains: str | None = None,
        order_by: NodeOrder = "id",
    ) -> int:
        """Return the exact number of nodes that `page` lists, which takes a full scan, in whatever order."""
        found = listing(status, region_id, name_contains, order_by)
        return int(await self._fetch_value(found.count, **found.filters))

    def with_state(self, *, batch_size: int = 1000) -> AsyncGenerator[tuple[Node, NodeState | None], None]:
        """Yield each node with its runtime state (None if it has none), in id order.

        That is the state under the id or the name of the node, whichever was stored last.
        """

        async def fetch(after: Position | None, limit: int) -> list[Row]:
            parameters = {"after": "" if after is None else after[0], "limit": limit}
            return await self._transaction.fetch_all(_WITH_STATE, parameters)

        return AsyncListing(fetch, _load_both).stream(batch_size)

    def _listed(self, nodes: NodeListing) -> AsyncListing[Node]:
        async def fetch(after: Position | None, limit: int) -> list[Row]:
            parameters = {**nodes.filters, **nodes.start(after), "limit": limit}
            return await self._transaction.fetch_all(nodes.page, parameters)

        return AsyncListing(fetch, nodes.load, nodes.place, *nodes.shapes)


def _load_both(rows: list[Row]) -> list[tuple[Node, NodeState | None]]:
    width, of_state = len(NODES.names), len(_STATES.names)
    nodes = NODES.load.many([row[:width] for row in rows])
    found = [row[begin : begin + of_state] for begin in (width, width + of_state) for row in rows if row[begin]]
    states = {state.node_id: state for state in _STATES.load.many(found)}
    return [(node, _latest(states.get(node.id), states.get(node.name))) for node in nodes]


def _latest(by_id: NodeState | None, by_name: NodeState | None) -> NodeState | None:
    if by_id is None or by_name is None:
        return by_id or by_name
    return max(by_id, by_name, key=lambda state: state.updated_at or FIRST)
