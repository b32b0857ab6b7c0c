"""What a unit of work asks of a replica, and whether one is good enough for it."""

from __future__ import annotations

import math
from typing import Literal

from mesh_storage.errors import (
    LOCK_NOT_AVAILABLE,
    ConflictError,
    InvalidInputError,
    MeshStorageError,
    StorageTimeoutError,
    UnavailableError,
)
from mesh_storage.postgres.replication.wal import ServerState, WalPosition, parse
from mesh_storage.postgres.transaction.options import TransactionOptions
from mesh_storage.util.backoff import Backoff
from mesh_storage.util.clock import now
from mesh_storage.util.durations import DAY_S, Duration, check_seconds

Reason = Literal["unreachable", "busy", "behind", "lagging", "promoted", "foreign", "unverified", "failed"]
"""Why the primary answers in place of a replica; docs/replicas.md says what each means."""

FRESH_S = 1.0
"""How long a session is trusted to be that of a standby that replays the log of the primary."""
_LONGEST_LAG_S = 36_525 * DAY_S
_MOST_POSITIONS = 100
_PAUSE_RATIO = 10
"""A replica that has failed is left alone for at least so many times as long as it took to notice that."""
_HOPELESS_S = 5.0


class PrimaryPositions:
    """Where the primary stood at some moments: a replica that has replayed all of one is no older than that.

    A replica cannot know its age by itself: the time of the last transaction that it has replayed is no measure while
    nothing is written, nor is what it has received while the primary does not reach it.
    """

    def __init__(self) -> None:
        self._kept: tuple[ServerState, ...] = ()  # the newest first

    @property
    def newest(self) -> ServerState | None:
        kept = self._kept
        return kept[0] if kept else None

    def add(self, state: ServerState) -> None:
        """Add one, and thin out the older ones: their distances grow with their age."""
        kept = [state]
        for each in self._kept:
            if kept[-1].at - each.at >= (state.at - each.at) / 8:
                kept.append(each)
        self._kept = tuple(kept[:_MOST_POSITIONS])

    def age(self, replica: ServerState) -> float:
        """Return the greatest age in seconds that the data of a replica may have by now, as far as is known."""
        for each in self._kept:
            if replica.has(each.position):
                return now() - each.at
        return math.inf


class ReplicaRequirements:
    """The arguments of `begin` that concern replicas."""

    def __init__(self, replica: bool, after: str | None, max_lag: Duration | None) -> None:  # noqa: FBT001 - as given
        self._replica = replica
        self._after = after
        self._max_lag = max_lag
        self.after: WalPosition | None = None
        """What must have been replayed."""
        self.max_age = math.inf
        """The age in seconds that the data may have."""

    def check(self, options: TransactionOptions) -> None:
        if not isinstance(self._replica, bool):
            raise InvalidInputError(
                f"replica must be True or False, not {type(self._replica).__name__}", field="replica"
            )
        for name, value in (("after", self._after), ("max_lag", self._max_lag)):
            if value is not None and not self._replica:
                raise InvalidInputError(f"{name} is for units of work with replica=True", field=name)
        if not options.read_only:
            raise InvalidInputError("replica=True needs read_only=True", field="replica")
        if options.isolation == "serializable":
            raise InvalidInputError(
                "a replica cannot read at 'serializable'; use 'repeatable read', or the primary", field="isolation"
            )
        if options.position:
            raise InvalidInputError("position=True is for units of work on the primary", field="position")
        if self._after is not None:
            self.after = parse(self._after)
        if self._max_lag is not None:
            self.max_age = check_seconds("max_lag", self._max_lag, _LONGEST_LAG_S)

    @property
    def needs_freshness(self) -> bool:
        """Whether a replica may have too little of the log."""
        return self.after is not None or self.max_age < math.inf

    def reason_against(self, state: ServerState, positions: PrimaryPositions) -> Reason | None:
        primary = positions.newest
        if primary is None:
            return "unverified"
        if not state.standby:
            return "promoted"
        replayed, written = state.position, primary.position
        if (replayed.system, state.database) != (
            written.system,
            primary.database,
        ) or replayed.timeline > written.timeline:
            return "foreign"
        if self.after is not None and not state.has(self.after):
            return "behind"
        if self.max_age < math.inf and positions.age(state) > self.max_age:
            return "lagging"
        return None

    def is_of_another_cluster(self, positions: PrimaryPositions) -> bool:
        primary = positions.newest
        return self.after is not None and primary is not None and self.after.system != primary.position.system

    def is_met(self, primary: ServerState) -> bool:
        """Return whether the primary is known to have the position."""
        return self.after is None or primary.has(self.after)

    def can_serve(self, primary: ServerState) -> bool:
        """Return whether the server that the URL leads to can answer; if not, it is no primary, or not any more.

        Raises:
            InvalidInputError: The position is of another cluster.
            ConflictError: What was committed at the position is lost.
        """
        if primary.standby and self.max_age < math.inf:
            return False
        if self.after is None or self.is_met(primary):
            return True
        if primary.position.system != self.after.system:
            raise InvalidInputError("after is a position of another database cluster", field="after")
        if primary.standby or primary.position.timeline < self.after.timeline:
            return False
        raise ConflictError(
            "what was committed at this position is lost: by a failover, or by a crash soon after a relaxed commit"
        )


class FailedWait:
    """A recent wait for a replica that timed out: one that is no longer would time out as well."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._until = 0.0

    def note(self, seconds: float) -> None:
        if not self.would_time_out(seconds):
            self._seconds, self._until = seconds, now() + _HOPELESS_S

    def would_time_out(self, seconds: float) -> bool:
        return seconds <= self._seconds and now() < self._until

    def forget(self) -> None:
        """Wait as ever, since the replica has answered or caught up."""
        self._seconds = 0.0


class ReplicaBackoff(Backoff):
    """How long a failed replica is not asked: longer after each failure, and then by one unit of work at first."""

    def __init__(self) -> None:
        super().__init__(first=0.5, longest=15.0)
        self._until = 0.0
        self._on_trial = False
        self.behind = FailedWait()
        """Waits for what it had not replayed."""
        self.silent = FailedWait()
        """Waits for an answer, of units of work with a short timeout."""

    @property
    def is_backing_off(self) -> bool:
        return now() < self._until

    def may_try(self) -> bool:
        """Return whether it may be asked now; after a failure, by one unit of work until that has succeeded."""
        moment = now()
        if moment < self._until:
            return False
        if self._until:
            self._until, self._on_trial = moment + self.length, True
        return True

    def fail(self, seconds: float) -> None:
        """Do not ask it for a while, since it was noticed after some seconds that it is away or no replica."""
        moment = now()
        if moment >= self._until or self._on_trial:  # else another unit of work has seen the same
            self._until = moment + self.next_pause(seconds * _PAUSE_RATIO)
        self._on_trial = False

    def succeed(self) -> None:
        """Try it as ever, since it can be reached."""
        if self._until:
            self._until = 0.0
            self.reset()
        self.silent.forget()


def is_of_replica(error: MeshStorageError) -> bool:
    """Return whether an error may be the replica's, so that the primary has an answer."""
    if isinstance(error, StorageTimeoutError):
        return error.sqlstate == LOCK_NOT_AVAILABLE
    is_of_server = error.sqlstate is not None or isinstance(error, UnavailableError)
    return is_of_server and not isinstance(error, InvalidInputError)
