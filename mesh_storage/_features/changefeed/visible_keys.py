"""Keep the keys of other tenants out of the change feed, if a library table has row-level security.

The change log lists the keys of all tenants, and a hidden row looks like a deleted one. A reader may therefore learn of
a deletion only if it has seen the row before.
"""

from __future__ import annotations

from collections.abc import Sequence

from mesh_storage._features.changefeed.sql import ChangeQuery
from mesh_storage._features.changefeed.types import Change
from mesh_storage._postgres.statement import Row
from mesh_storage.errors import CompactedError


class VisibleKeys:
    """The keys whose rows one reader of the change feed has seen."""

    def __init__(self) -> None:
        self._is_secured = False
        self._keys: set[tuple[str, str]] | None = None
        """The table names and keys, or None unless the reader has started from the beginning under a policy."""

    def begin_batch(self, *, is_secured: bool, is_first: bool) -> None:
        self._is_secured = is_secured
        if is_first:
            self._keys = set() if is_secured else None

    def check(self, query: ChangeQuery, rows: Sequence[Row]) -> None:
        """Raise `CompactedError` if a row is missing, and it is unknown whether the reader has seen that row."""
        if self._is_secured and self._keys is None and any(change.entry is None for change in query.changes(rows)):
            raise CompactedError(
                "under row-level security, a deleted row cannot be told from a hidden row when resuming from a cursor; "
                "start again without a cursor, or read the changes as a role with BYPASSRLS"
            )

    def filter(self, changes: list[Change]) -> list[Change]:
        """Return the changes without the deletions of rows that the reader has never seen."""
        if self._keys is None:
            return changes
        visible: list[Change] = []
        for change in changes:
            key = change.aggregate, change.key
            if change.entry is not None:
                self._keys.add(key)
            elif key in self._keys:
                self._keys.remove(key)
            else:
                continue
            visible.append(change)
        return visible
