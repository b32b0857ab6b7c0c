"""Lease fencing, which allows a transaction to commit only while a lease is held."""

from __future__ import annotations

from typing import NamedTuple

from psycopg.sql import Literal

from mesh_storage.errors import ConflictError
from mesh_storage.models import StateEntry


class Fence(NamedTuple):
    """The name and fencing token of the lease that a transaction must hold to commit."""

    name: str
    token: int

    @property
    def check(self) -> bytes:
        """SQL that fails unless the lease is held, and locks the lease's row until the transaction ends.

        The statement is sent together with the COMMIT, which the server skips after an error. The statement divides by
        zero because plain SQL has no other simple way to raise an error.
        """
        return b"""
            WITH held AS MATERIALIZED (
                SELECT FROM mesh_state
                WHERE key = %b AND version = %d AND (expires_at IS NULL OR expires_at > clock_timestamp())
                FOR SHARE
            )
            SELECT 1 / count(*) FROM held
        """ % (Literal(self.name).as_bytes(None), self.token)

    def conflict(self, present: StateEntry | None) -> ConflictError | None:
        """Return the error for a lost lease, or None if the lease is still held.

        `present` is the lease's current row, or None if there is no unexpired row.
        """
        if present is None:
            return ConflictError(f"the lease {self.name!r} was lost and has no holder; acquire it again", actual=0)
        if present.version == self.token:
            return None
        return ConflictError(
            f"the lease {self.name!r} now has another holder; see `holder`",
            actual=present.version,
            holder=present.value,
        )
