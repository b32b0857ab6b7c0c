"""The changes of all watched aggregates since a cursor."""

from __future__ import annotations

from collections.abc import Iterable

from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.aio.selected import AsyncSelected
from mesh_storage.statements.changelog import parameters
from mesh_storage.statements.changes import Batch, Watchable
from mesh_storage.statements.cursors import MOMENT, decode, position
from mesh_storage.statements.prefixes import key_range


class AsyncChangeRepository:
    """What changed, whoever wrote.

    In `meshes`, `nodes`, `routes`, `state`, `runtime_config` and `routing_table`, and in a service's own tables.
    Of `node_states`, it is who is lost and who is back.
    """

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._transaction = transaction

    async def since(self, cursor: str | None, aggregates: Iterable[Watchable], prefix: str = "") -> Batch:
        """Return the last change of every key that changed since a cursor, or all that is there if it is None.

        One statement reads all of it into memory, as of one moment: of the statement, or of the transaction's snapshot
        at "repeatable read" and "serializable". `storage.watch` reads a large batch in parts.

        Args:
            cursor: The cursor of a batch, or None.
            aggregates: Names of repositories, such as `["state", "runtime_config"]`, and of own tables for which a
                migration has called `schema.watch_table`; or models, whose objects the entries are then.
            prefix: Only keys that start with it.

        Raises:
            CompactedError: The changes since the cursor are no longer kept, or it is from before a restore, a TRUNCATE
                or a failover; begin anew with None.
            ConfigurationError: The server is a standby.
            InvalidInputError: An argument is invalid, or this unit of work has itself changed what can be watched.
        """
        selected, since = AsyncSelected(aggregates), decode("cursor", cursor)
        given = parameters(since, key_range(prefix), None)
        selection, now, _, changed = await selected.read(self._transaction, since, given)
        return Batch(selection.changes(changed), str(now))

    async def cursor(self) -> str:
        """Return the cursor of this moment: what is committed later comes after it.

        In a unit of work at "repeatable read" or "serializable" it is the cursor of its snapshot, so that a listing
        and the changes after it make a whole.

        Raises:
            ConfigurationError: The server is a standby.
        """
        row = await self._transaction.fetch_one(MOMENT)
        assert row is not None, "the statement always returns one row"
        return str(position(row))
