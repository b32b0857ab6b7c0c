"""The repository of node states: the state last reported by each node, as JSON; optimized for heartbeats."""

from __future__ import annotations

from collections.abc import Mapping

from mesh_storage.aio.repositories.kv_base import AsyncEntryRepository
from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.models import JSON, NodeState
from mesh_storage.nodes import heartbeat_sql as sql
from mesh_storage.nodes.heartbeat_sql import NODE_STATES
from mesh_storage.postgres.types import jsonb
from mesh_storage.tables import validation
from mesh_storage.tables.pagination import MAX_ROWS
from mesh_storage.util.durations import CENTURY_S, Duration, check_duration

_LONGEST_AGE_S = 10 * CENTURY_S


class AsyncNodeStateRepository(AsyncEntryRepository[NodeState]):
    """The repository of node states."""

    _aggregate = _entries = NODE_STATES

    async def put(self, node_id: str, state: JSON) -> NodeState:
        """Store the state of a node, replacing any existing one.

        Args:
            node_id: The id of the node, or its name, by which messages are addressed; also any other text of 1 to 255
                characters, but then it belongs to no node.
            state: Any JSON.
        """
        return await self._put(node_id, state)

    async def put_many(self, states: Mapping[str, JSON]) -> list[NodeState]:
        """Store the states of many nodes in one statement."""
        return await self._put_many(states)

    async def merge(self, node_id: str, patch: Mapping[str, JSON]) -> NodeState:
        """Replace the top-level keys of a node's state that are in `patch`, or create the state.

        Give the id of the node: a state under its name is found by `nodes.with_state`, but is not its `Node.state`.

        Raises:
            ConflictError: The stored state is not a JSON object.
        """
        if not isinstance(patch, Mapping):
            raise InvalidInputError("patch must be a mapping", field="patch")
        key = self._aggregate.check_key.one(node_id)
        merged = await self._fetch_one(sql.MERGE, key=key, patch=jsonb.dumps(dict(patch), "patch"))
        if merged is None:
            raise ConflictError(
                f"the state of {node_id!r} is not a JSON object, so nothing can be merged into it: replace it by put()"
            )
        return merged

    async def stale(
        self, older_than: Duration, limit: int = 1000, *, after: NodeState | None = None, existing: bool = False
    ) -> list[NodeState]:
        """Return the states not stored for longer than `older_than` by the database's clock, oldest first.

        Reads the whole table, which is small compared to the messages; see the note on heartbeats in docs/schema.md.

        Args:
            older_than: For how long, at most 1,000 years.
            limit: The number of states, at most 10,000.
            after: A state that this returned, to go on behind it.
            existing: Leave out the states of nodes that are no more, or were never registered.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        parameters = {
            "older_than": check_duration("older_than", older_than, _LONGEST_AGE_S, shortest=-_LONGEST_AGE_S),
            "limit": validation.integer("limit", limit, 1, MAX_ROWS),
            **sql.behind(after),
        }
        statement = sql.STALE
        if validation.flag("existing", existing):
            statement = sql.STALE_EXISTING[not await self._is_single_server()]
        return await self._fetch_all(statement, **parameters)

    async def mark_lost(self, older_than: Duration, *, limit: int = 1000) -> list[NodeState]:
        """Mark nodes that have not reported for longer than `older_than`, and return their states, in no order.

        Each is returned once, whoever asks, until it has reported again: `put` and `merge` clear `lost_at`. Only nodes
        that exist are marked. A watch of `node_states` sees both, from the commit on.

        Args:
            older_than: For how long, at most 1,000 years, by the database's clock.
            limit: The number of nodes, at most 10,000. Call it again while it returns as many.

        Raises:
            InvalidInputError: An argument is invalid; names it.
        """
        parameters = {
            "older_than": check_duration("older_than", older_than, _LONGEST_AGE_S, shortest=0),
            "limit": validation.integer("limit", limit, 1, MAX_ROWS),
        }
        return await self._fetch_all(sql.MARK_LOST[not await self._is_single_server()], **parameters)
