"""The aggregates that a caller has named, of which a service's own tables must be looked up."""

from __future__ import annotations

from collections.abc import Iterable

from mesh_storage.aio.postgres.transaction import AsyncTransaction
from mesh_storage.postgres.statement import Parameters, Row
from mesh_storage.statements.changelog import Selection, check, select
from mesh_storage.statements.changes import Watchable
from mesh_storage.statements.cursors import Cursor
from mesh_storage.statements.own_tables import LOOK_UP, own_tables


class AsyncSelected:
    """Some aggregates, with the statements that read their changes."""

    def __init__(self, aggregates: Iterable[Watchable]) -> None:
        """Check the names.

        Raises:
            InvalidInputError: There is none, or one cannot be watched.
        """
        self._ours, self._own = check(aggregates)
        self._known = None if self._own else select(*self._ours)

    async def look_up(self, transaction: AsyncTransaction) -> Selection:
        """Return the statements, for the columns that own tables have now.

        Raises:
            InvalidInputError: A name is that of no table that is watched.
            SchemaMismatchError: The primary key of one has changed since it is.
        """
        if self._own:
            rows = await transaction.fetch_all(LOOK_UP, {"names": list(self._own)})
            self._known = select(*self._ours, *own_tables(self._own, rows))
        assert self._known is not None, "ours need not be looked up"
        return self._known

    async def read(
        self, transaction: AsyncTransaction, since: Cursor | None, parameters: Parameters
    ) -> tuple[Selection, Cursor, int, list[Row]]:
        """Read a batch as a whole, and return what makes changes of its rows before what `Selection.read` returns.

        Raises as `look_up`, and as that.
        """
        while True:
            selection = self._known or await self.look_up(transaction)
            now, number, changed = selection.read(
                await transaction.fetch_all(selection.whole(since), parameters), since
            )
            if number is not None:
                return selection, now, number, changed
            self._known = None

    def forget(self) -> bool:
        """Look own tables up again, if any were; return whether that may help where a column is missing."""
        known = self._known
        if self._own:
            self._known = None
        return bool(self._own) and known is not None
