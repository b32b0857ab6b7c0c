"""Decide whether long-running work is called again after a storage error, and when. `lead` and `lifespan` do that."""

import logging
from collections.abc import Callable
from typing import cast

from mesh_storage._features.kv.timing import CampaignStoppedError
from mesh_storage._util.backoff import Backoff
from mesh_storage._util.tracebacks import describe_failure
from mesh_storage.errors import ClosedError, ConfigurationError, MeshStorageError, SchemaMismatchError

logger = logging.getLogger("mesh_storage")

FATAL = (ConfigurationError, SchemaMismatchError, ClosedError)
"""The errors that another call of the work would only repeat."""
_FIRST_PAUSE_S = 0.1
_LONGEST_PAUSE_S = 30.0


class Restarts(Backoff):
    """The interruptions of one leader's or task's work, and the growing pause after each."""

    def __init__(self, subject: str, *, lease: str | None = None, longest_pause: float = _LONGEST_PAUSE_S) -> None:
        super().__init__(_FIRST_PAUSE_S, min(longest_pause, _LONGEST_PAUSE_S))
        self._subject = subject
        self._lease = lease

    def note_duration(self, seconds: float) -> None:
        """Begin with a short pause again if the work has run for a while."""
        if seconds > self._longest:
            self.reset()

    def log(self, error: MeshStorageError | None) -> None:
        """Log why the work has ended. Without an error, the reason is a lost lease."""
        attempts = self.failures + 1
        logger.warning(
            "the work of %s was interrupted by %s, attempt %d; it resumes after a pause unless it is stopped",
            self._subject,
            "the loss of a lease" if error is None else describe_failure(error),
            attempts,
            extra={
                "event": "lead",
                "lease": self._lease,
                "attempts": attempts,
                "error": error and type(error).__name__,
                "sqlstate": error and error.sqlstate,
            },
        )
        if error is not None:
            logger.debug("the work of a leader or a task failed", exc_info=error)


def find_transient(error: Exception, is_fatal: Callable[[MeshStorageError], bool]) -> MeshStorageError | None:
    """Return the storage error after which another call may succeed, or None if the work was only stopped.

    A task group wraps the errors of its tasks. If any of them is fatal or not a storage error, `error` is raised again.
    """
    errors = [leaf for leaf in _list_leaves(error) if not isinstance(leaf, CampaignStoppedError)]
    transient = [leaf for leaf in errors if isinstance(leaf, MeshStorageError) and not is_fatal(leaf)]
    if len(transient) < len(errors):
        raise error
    return next(iter(transient), None)


def _list_leaves(error: BaseException) -> list[BaseException]:
    if not isinstance(error, BaseExceptionGroup):
        return [error]
    group = cast("BaseExceptionGroup[BaseException]", error)  # type: ignore[redundant-cast, unused-ignore]
    return [leaf for member in group.exceptions for leaf in _list_leaves(member)]
