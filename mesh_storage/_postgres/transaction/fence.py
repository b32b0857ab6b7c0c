"""Lease fencing, which allows a transaction to commit only while a lease is held."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple

from psycopg import sql

from mesh_storage.errors import ConflictError
from mesh_storage.models import StateEntry


class Fence(NamedTuple):
    """The name and fencing token of the lease that a transaction must hold to commit."""

    name: str
    token: int
    on_loss: Callable[[], None]
    """Tells the holder that a commit has found the lease lost, which its next renewal would notice only later."""
    confirmed_until: datetime | None = None
    """The expiry time that another connection has just read, for a transaction whose snapshot may predate a renewal."""

    @property
    def check(self) -> bytes:
        """SQL that fails unless the lease is held, and locks the lease's row until the transaction ends.

        The statement is sent together with the COMMIT, which the server skips after an error. The statement divides by
        zero because plain SQL has no other simple way to raise an error.

        With a snapshot, FOR SHARE would fail after a renewal, whereas FOR KEY SHARE fails only after a takeover or a
        release. A sequential scan would make unrelated serializable transactions conflict.
        """
        check = b"""
            WITH held AS MATERIALIZED (SELECT FROM mesh_state WHERE key = %b AND version = %d AND %b)
            SELECT 1 / count(*) FROM held
        """
        is_held = b"(expires_at IS NULL OR expires_at > clock_timestamp()) FOR SHARE"
        if self.confirmed_until is not None:
            check = b"SELECT set_config('enable_seqscan', 'off', true);" + check
            is_held = b"clock_timestamp() < '%b' FOR KEY SHARE" % self.confirmed_until.isoformat().encode()
        return check % (sql.Literal(self.name).as_bytes(None), self.token, is_held)

    def conflict(self, present: StateEntry | None) -> ConflictError | None:
        """Return the error for a lost lease, or None if the lease is still held.

        `present` is the lease's current row, or None if there is no unexpired row.
        """
        if present is None:
            return ConflictError(f"the lease {self.name!r} was lost and has no holder; acquire it again", actual=0)
        if present.version == self.token:
            return None
        return ConflictError(
            f"the lease {self.name!r} now has another holder; see this error's `holder` attribute",
            actual=present.version,
            holder=present.value,
        )
