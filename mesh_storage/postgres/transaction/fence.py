"""The fence of a lease: what lets a transaction be committed only while the lease is held."""

from __future__ import annotations

from typing import NamedTuple

from psycopg.sql import Literal

from mesh_storage.errors import ConflictError
from mesh_storage.models import StateEntry


class Fence(NamedTuple):
    """A lease, as the transactions that it fences know it."""

    name: str
    token: int

    @property
    def check(self) -> bytes:
        """The statement that fails unless the lease is held, and keeps it so until the transaction ends.

        It is sent with the COMMIT, which the server skips after an error; plain SQL can raise one by dividing by zero.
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
        """Return the error for a lease whose live entry is now this one, or None if it is still held."""
        if present is None:
            return ConflictError(f"the lease {self.name!r} is no longer held, by nobody at the moment", actual=0)
        if present.version == self.token:
            return None
        return ConflictError(
            f"another holds the lease {self.name!r} by now; see `holder`",
            actual=present.version,
            holder=present.value,
        )
