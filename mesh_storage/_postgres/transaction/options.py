"""Transaction options: the parameters of `begin()` and their SQL, including the fence of a lease."""

from collections.abc import Callable, Mapping
from datetime import datetime
from functools import cache
from typing import Any, Literal, NamedTuple, Protocol, get_args

from psycopg import sql

from mesh_storage._postgres.transaction.tenants import Tenant
from mesh_storage._util.arguments import flag_error
from mesh_storage.errors import ConflictError, InvalidInputError, StorageTimeoutError
from mesh_storage.models import StateEntry

_RESOLUTION_S = 0.001

Isolation = Literal["read committed", "repeatable read", "serializable"]
"""The isolation levels."""
Durability = Literal["strict", "relaxed"]
"""Whether `commit()` waits for the commit to reach the disk (`strict`) or returns earlier (`relaxed`)."""

_ISOLATIONS = (None, *get_args(Isolation))


class WebRequest(Protocol):
    """A web request's claim to the connections of a pool."""

    def admit(self, options: TransactionOptions) -> Any:
        """Wait for the request's turn, and return the options with the remaining timeout. The async API awaits this."""

    def note_connection(self) -> None: ...


class TransactionOptions(NamedTuple):
    """The options of a transaction (PostgreSQL manual, SET TRANSACTION), its durability and its timeout."""

    read_only: bool = False
    isolation: Isolation | None = None
    durability: Durability = "strict"
    timeout: float | None = None
    """Timeout in seconds for the whole unit of work."""
    position: bool = False
    """Whether to fetch the WAL position after each commit."""
    autocommit: bool = False
    """Whether statements run in autocommit mode until an operation needs an explicit transaction.

    In autocommit mode, each statement takes one round trip.
    """
    fence: Fence | None = None
    """The lease that must be held at each commit."""
    overflow: bool = False
    """Whether the transaction is background work that is excluded from metrics.

    Such a transaction opens an extra connection instead of waiting for a pooled connection.
    """
    has_default_isolation: bool = False
    """Whether `isolation` is the server's default, and not the caller's choice."""
    request: WebRequest | None = None
    """The web request whose dependency has opened the unit of work."""
    is_batch: bool = False
    """Whether the transaction serves the direct calls of several callers, whose contexts it does not have."""
    tenant: Tenant | None = None
    """The tenant that the transaction selects. With None, it takes the caller's, if the storage has a variable."""

    def check(self) -> None:
        if not isinstance(self.read_only, bool):
            raise flag_error("read_only", self.read_only)
        if self.isolation not in _ISOLATIONS:
            raise InvalidInputError(
                "isolation must be 'read committed', 'repeatable read' or 'serializable'", field="isolation"
            )
        if self.durability not in ("strict", "relaxed"):
            raise InvalidInputError("durability must be 'strict' or 'relaxed'", field="durability")
        if not isinstance(self.position, bool):
            raise flag_error("position", self.position)
        if self.fence is not None and self.read_only:
            raise InvalidInputError(
                "lease cannot be combined with read_only=True, because a lease only fences writes", field="lease"
            )

    def with_execution_options(self, given: Mapping[str, Any]) -> TransactionOptions:
        """Apply the SQLAlchemy execution options that a listener has set. The caller's isolation level wins."""
        if not given:
            return self
        level = given.get("isolation_level", "").lower().replace("_", " ")
        is_chosen = self.isolation is not None and not self.has_default_isolation
        return self._replace(
            isolation=self.isolation if is_chosen or level not in _ISOLATIONS else level,
            read_only=self.read_only or bool(given.get("postgresql_readonly")),
        )

    def with_default(self, level: Isolation, *, on_replica: bool) -> TransactionOptions:
        """Apply the server's default isolation level. A standby offers at most 'repeatable read'."""
        return self._replace(isolation="repeatable read" if on_replica else level, has_default_isolation=True)

    def after(self, seconds: float) -> TransactionOptions:
        """Return the options with the part of the timeout that remains after this time.

        Raises:
            StorageTimeoutError: No time remains.
        """
        if self.timeout is None or seconds < _RESOLUTION_S / 2:
            return self
        if seconds >= self.timeout:
            raise StorageTimeoutError("the unit of work exceeded its timeout")
        return self._replace(timeout=max(_RESOLUTION_S, round(self.timeout - seconds, 3)))

    def check_writable(self, edited: object = None) -> None:
        if self.read_only:
            change = "" if edited is None else f", but a {type(edited).__name__} was changed; expunge it first"
            raise InvalidInputError(f"this unit of work is read-only{change}", field="read_only")

    @property
    def has_snapshot(self) -> bool:
        """Whether all statements use the same snapshot (PostgreSQL manual, "Repeatable Read Isolation Level")."""
        return self.isolation in ("repeatable read", "serializable")


@cache
def build_begin(level: Isolation | None, *, read_only: bool) -> tuple[bytes, ...]:
    mode = " READ ONLY" if read_only else ""
    return (f"BEGIN ISOLATION LEVEL {level or 'read committed'}{mode}".encode(),)


READ_WRITE = TransactionOptions()
READ_ONLY = TransactionOptions(read_only=True)
BEGIN_READ_WRITE = build_begin(None, read_only=False)
BEGIN_READ_ONLY = build_begin(None, read_only=True)
COMMIT: dict[Durability, bytes] = {"strict": b"COMMIT", "relaxed": b"SET LOCAL synchronous_commit = off; COMMIT"}
"""The SQL for a commit, keyed by durability."""
COMMIT_ON_CITUS = (
    b"DO $$ BEGIN PERFORM set_config('client_min_messages', 'notice', true);"
    b" IF pg_current_xact_id_if_assigned() IS NOT NULL AND to_regproc('mesh_require_two_phases') IS NOT NULL"
    b" THEN PERFORM mesh_require_two_phases(); END IF; END $$; COMMIT"
)
"""The commit of a distributed database. It has two phases if the coordinator has written to any table.

It is never relaxed, because the coordinator could then lose its part after the workers have committed theirs. It must
contain no SET LOCAL, because Citus may then pass the whole string on to the workers, including the COMMIT.
"""
NOTICES = b"SET LOCAL client_min_messages = notice"
"""Statement that resets `client_min_messages`, so that the client receives any warnings from the COMMIT.

The statement is sent before the COMMIT if a session may have changed `client_min_messages`.
"""
RELAX_ONE = b"SELECT set_config('synchronous_commit', 'off', true)"
"""Disables synchronous commit for one autocommit statement. SET LOCAL would emit a warning outside a BEGIN block."""


class Fence(NamedTuple):
    """The name and fencing token of the lease that a transaction must hold to commit."""

    name: str
    token: int
    on_loss: Callable[[], None]
    """Tells the holder that a commit has found the lease lost, which its next renewal would notice only later."""
    is_held: Callable[[], Any]
    """Asks the server whether the lease is held, as the tenant that acquired it. The async API awaits the result."""
    confirmed_until: datetime | None = None
    """The expiry time that another connection has just read, for a transaction whose snapshot may predate a renewal."""
    owner: Tenant | None = None
    """The tenant that can see the lease, if the storage has tenants."""

    @property
    def check(self) -> bytes:
        """SQL that fails unless the lease is held, and locks the lease's row until the transaction ends.

        The statement is sent together with the COMMIT, which the server skips after an error. The statement divides by
        zero because plain SQL has no other simple way to raise an error.

        FOR KEY SHARE makes a takeover or a release wait, but not a renewal, which overlapping commits would otherwise
        delay until the lease expires. A sequential scan would make unrelated serializable transactions conflict.
        """
        check = b"""
            WITH held AS MATERIALIZED (SELECT FROM mesh_state WHERE key = %b AND version = %d AND %b FOR KEY SHARE)
            SELECT 1 / count(*) FROM held
        """
        is_held = b"(expires_at IS NULL OR expires_at > clock_timestamp())"
        if self.confirmed_until is not None:
            check = b"SELECT set_config('enable_seqscan', 'off', true);" + check
            is_held = b"clock_timestamp() < '%b'" % self.confirmed_until.isoformat().encode()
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
