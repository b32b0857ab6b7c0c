"""The state of one batchable direct call, which the caller shares with the background task that sends its batch."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, Literal, NamedTuple

from mesh_storage.aio.concurrency import AsyncTurn
from mesh_storage.aio.unit_of_work import AsyncUnitOfWork
from mesh_storage.batching.operation import Operation
from mesh_storage.errors import MeshStorageError
from mesh_storage.orm.model_info import Model
from mesh_storage.postgres.statement import Row
from mesh_storage.tables.call_modes import CallMode, call_mode

Outcome = Row | MeshStorageError | Literal["separate", "locked", "sharded"]
"""The outcome of a batched call: its row, its error, or the reason why the caller must run the call itself."""


class Target(NamedTuple):
    """A repository that direct calls can use."""

    name: str
    """The name in telemetry, which is an attribute name such as `state`, or the table of a model."""
    model: Model[Any] | None
    """The model, if the repository comes from `repository(Model)`."""
    select: Callable[[AsyncUnitOfWork], Any]
    """Returns the repository of a unit of work."""
    kind: type
    """The repository's class."""

    def mode(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallMode:
        """Return the kind of transaction that a call of one of the repository's methods needs."""
        return call_mode(getattr(self.kind, method), args, kwargs)


class AsyncCall:
    """One call of a batchable method. The batcher's lock protects `is_sent` and `has_key`.

    The class is flat and has slots, because each object of a waiting call adds to the garbage collector's work.
    """

    __slots__ = (
        "args", "deadline", "has_key", "is_done", "is_sent", "item", "key", "kwargs", "method", "operation", "outcome",
        "previous_failure", "repository", "turn",
    )  # fmt: skip

    turn: AsyncTurn
    """The signal that the caller is waiting for."""

    def __init__(
        self,
        repository: Target,
        method: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        binding: tuple[Operation, Hashable, Any],
    ) -> None:
        self.repository, self.method, self.args, self.kwargs = repository, method, args, kwargs
        self.operation, self.key, self.item = binding
        self.outcome: Outcome | None = None
        self.deadline: float | None = None
        """The time at which the current attempt times out, from `clock.now()`."""
        self.is_sent = False
        """Whether the call is part of a batch that has left the queue and has not finished."""
        self.is_done = False
        """Whether the caller has returned or raised.

        KeyboardInterrupt can skip a caller's cleanup, but not this assignment. Every collection of calls therefore
        drops the calls that are done.
        """
        self.has_key = False
        """Whether all earlier calls with the same ordering key have finished."""
        self.previous_failure: MeshStorageError | None = None
        """The lock timeout or outage that ended the previous call with the same ordering key."""

    @property
    def mode(self) -> CallMode:
        """The kind of transaction that the call needs if it runs separately."""
        return self.repository.mode(self.method, self.args, self.kwargs)

    def __call__(self, uow: AsyncUnitOfWork) -> Any:
        """Call the repository method in a unit of work."""
        return getattr(self.repository.select(uow), self.method)(*self.args, **self.kwargs)
