"""The commits of a unit of work: who may make them, and what the earlier ones have stored."""

from enum import IntEnum, auto
from typing import Literal

from mesh_storage._postgres.transaction.retry import Retry
from mesh_storage.errors import InvalidInputError

CommitRule = Literal["any", "not by the session", "never"]
"""How the application may commit inside the block."""
_REFUSALS = {
    "never": "a handler cannot commit its unit of work, because a redelivery would repeat the committed part; remove "
    "the commit, or call session.flush() instead",
    "not by the session": "a periodic task cannot commit through its session, because a failed run is repeated; call "
    "session.flush(), or uow.commit() if the task can continue after a committed part",
}


class CommitProgress(IntEnum):
    """The outcome of a unit of work's commits so far. It only ever advances."""

    NOTHING = auto()
    EMPTY = auto()
    """A commit inside the block has succeeded, but had no writes."""
    IN_DOUBT = auto()
    """A commit inside the block has failed, and may have stored rows. From here on, a retry could store them twice."""
    STORED = auto()
    """A commit inside the block has stored rows."""
    BYPASSED = auto()
    """The application has committed the connection itself, and therefore without a token."""
    FINISHED = auto()
    """The last commit of the block has succeeded, so nothing is left to roll back."""


NOTHING, EMPTY, IN_DOUBT, STORED, BYPASSED, FINISHED = CommitProgress


class Commits:
    """The commits of one transaction. `aio/_postgres/commit.py` carries them out."""

    __slots__ = ("is_last", "position", "progress", "refusal", "retry", "rule")

    def __init__(self) -> None:
        self.progress = NOTHING
        self.is_last = False
        """Whether the block has ended, so that the next commit may also reset the server session."""
        self.rule: CommitRule = "any"
        self.refusal: InvalidInputError | None = None
        """The error for a commit that `rule` forbids. A consumer raises it even if its handler does not."""
        self.retry: Retry | None = None
        self.position: str | None = None
        """The WAL position of the last commit, if `position=True` was requested."""

    def advance(self, progress: CommitProgress) -> None:
        if progress > self.progress:  # noqa: PLR1730 - `max` takes three times as long, in every call
            self.progress = progress

    def expect_last(self) -> None:
        self.is_last = True

    def settle_with(self, retry: Retry | None) -> None:
        """Store a token with each commit, and use the attempts of `retry` to ask about one that gets no reply."""
        self.retry = retry

    def restrict(self, rule: CommitRule) -> None:
        self.rule = rule

    def check_allowed(self, *, by_session: bool) -> None:
        """Raise `InvalidInputError` if the application's code commits what the library has to commit."""
        if self.rule == "never" or (by_session and self.rule == "not by the session"):
            self.refusal = InvalidInputError(_REFUSALS[self.rule], field="commit")
            raise self.refusal

    def allow_bypass(self, *, has_lease: bool) -> None:
        """Record that the application commits the connection itself, or raise if it must not."""
        self.check_allowed(by_session=True)
        if has_lease:
            message = "a commit of the connection itself would not check the lease; call uow.commit() instead"
            raise InvalidInputError(message, field="commit")
        self.advance(BYPASSED)

    def record_position(self, position: str | None) -> None:
        self.position = position
