"""Transaction options: the parameters of `begin()`, and their SQL."""

from __future__ import annotations

from typing import Literal, NamedTuple, get_args

from mesh_storage.errors import InvalidInputError
from mesh_storage.postgres.transaction.fence import Fence

Isolation = Literal["read committed", "repeatable read", "serializable"]
"""The isolation levels (PostgreSQL manual, 13.2)."""
Durability = Literal["strict", "relaxed"]
"""When `commit()` returns: once the commit is on disk, or before."""

_ISOLATIONS = (None, *get_args(Isolation))


class TransactionOptions(NamedTuple):
    """The options of a transaction (PostgreSQL manual, SET TRANSACTION), its durability and its timeout."""

    read_only: bool = False
    isolation: Isolation | None = None
    durability: Durability = "strict"
    timeout: float | None = None
    """Seconds for the whole unit of work."""
    position: bool = False
    """Whether a commit asks where in the write-ahead log it is."""
    autocommit: bool = False
    """Whether each statement commits by itself, in one round trip, until several must be one transaction."""
    fence: Fence | None = None
    """The lease that must be held at each commit."""
    overflow: bool = False
    """Whether it is our work in the background, not measured, which connects once more rather than wait its turn."""

    def check(self) -> None:
        if not isinstance(self.read_only, bool):
            raise InvalidInputError(
                f"read_only must be True or False, not {type(self.read_only).__name__}", field="read_only"
            )
        if self.isolation not in _ISOLATIONS:
            raise InvalidInputError(
                "isolation must be 'read committed', 'repeatable read' or 'serializable'", field="isolation"
            )
        if self.durability not in ("strict", "relaxed"):
            raise InvalidInputError("durability must be 'strict' or 'relaxed'", field="durability")
        if not isinstance(self.position, bool):
            raise InvalidInputError(
                f"position must be True or False, not {type(self.position).__name__}", field="position"
            )
        if self.fence is not None and self.read_only:
            raise InvalidInputError("a lease fences what is written: leave it out if read_only", field="lease")

    def check_writable(self) -> None:
        if self.read_only:
            raise InvalidInputError("this unit of work is read-only", field="read_only")

    @property
    def has_snapshot(self) -> bool:
        """Whether all statements see the snapshot taken by the first one (PostgreSQL manual, 13.2.2)."""
        return self.isolation in ("repeatable read", "serializable")


USUAL = {False: TransactionOptions(), True: TransactionOptions(read_only=True)}
"""Those of most units of work, by whether they are read-only."""
BEGIN: dict[tuple[Isolation | None, bool], tuple[bytes, ...]] = {
    (level, read_only): (f"BEGIN ISOLATION LEVEL {level or 'read committed'}{' READ ONLY' * read_only}".encode(),)
    for level in _ISOLATIONS
    for read_only in (False, True)
}
"""The statement that begins a transaction, by its isolation and whether it is read-only."""
COMMIT: dict[Durability, bytes] = {"strict": b"COMMIT", "relaxed": b"SET LOCAL synchronous_commit = off; COMMIT"}
"""The SQL that commits, by durability."""
NOTICES = b"SET LOCAL client_min_messages = notice"
"""Must come before the COMMIT of a session, which may have set it, so that its warning is heard."""
RELAX_ONE = b"SELECT set_config('synchronous_commit', 'off', true)"
"""Relaxes the statement that it is sent with, where SET LOCAL would warn that there is no BEGIN."""
