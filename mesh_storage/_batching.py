"""The interface between a batchable repository method and the batching mechanism.

A batch handles only the common case. Any call that a batch cannot complete runs separately, through the repository
method itself. Errors and rare cases therefore have only one implementation.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from mesh_storage._citus.shard_map import Shard, ShardMap
from mesh_storage._postgres.statement import Parameters, Row, Statement, Step
from mesh_storage.errors import InvalidInputError

MAX_VALUE_SIZE = 2**16
"""The size of the largest value that is written in a batch, in bytes or, for JSON, in characters."""


class BatchStatement(NamedTuple):
    """One statement for several calls."""

    statement: Statement
    parameters: Parameters
    split: Callable[[list[Row]], Sequence[Row | None]]
    """Returns one row per call, given the statement's rows. None means that the call must run separately."""
    needs_transaction: bool = False
    """Whether `split` may raise an error that must roll back the statement."""
    follow_up: Callable[[list[Row]], Iterable[Step]] = lambda _: ()
    """Returns any further statements for the same transaction, given the statement's rows."""
    delivery_numbers: int = 0
    """How many values of the coordinator's delivery sequence a worker needs as its parameter `numbers`."""
    list_unblocked: Callable[[list[Row]], Iterable[str]] = lambda _: ()
    """Returns the receivers whose next deliveries `follow_up` may unblock, given the statement's rows."""

    def on_worker(self, call: Statement, names: str) -> BatchStatement:
        """Return the batch as a call of a worker function. The parameter `names` holds the receivers or the nodes."""
        return BatchStatement(call, {**self.parameters, "anchor": self.parameters[names][0], "numbers": []}, self.split)


class Operation(Protocol):
    """A statement that can execute several calls. Each call is described by an *item*, which holds its arguments."""

    name: str
    """The name for telemetry, such as `state.put`."""
    writes: bool
    """Whether the operation writes. The items of a write batch have distinct ordering keys."""
    is_sharded: bool
    """Whether a distributed database batches the calls by worker, with `find_shard` and `convert_for_worker`."""
    sharded_by: str = "key"
    """The parameter of the statement that holds the receivers or the nodes."""
    waits_for_rows: bool = True
    """Whether a write may wait for a row lock."""
    weight: int = 1
    """A factor for the maximum batch size. A saturated process sends about equally many batches of each operation, so
    the weight determines the operation's share."""
    drains_queue: bool = False
    """Whether the calls finish work that has been accepted already, so that rejecting them would add to an overload."""

    def batch(self, items: list[Any]) -> BatchStatement | None:
        """Return the statement for the items, or None if every call must run separately."""
        ...

    def result(self, item: Any, row: Row) -> Any:
        """Return the result of one call. This method runs in the caller's thread or task."""
        ...

    def list_receivers(self, items: list[Any]) -> list[str]:  # noqa: ARG002
        """Return the receivers for which these calls make a delivery due."""
        return []

    def find_shard(self, item: Any, shard_map: ShardMap) -> Shard | None:  # noqa: ARG002
        """Return the shard of a call, or None if the call must run separately in a distributed database."""
        return None

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        """Return the equivalent of a batch whose rows are all on one Citus worker."""
        return batch

    def convert_for_shard(self, batch: BatchStatement) -> BatchStatement:
        """Return the equivalent of a batch whose rows are all in one shard, apart from the names of the tables."""
        return batch


Binding = tuple[Operation, Hashable, Any] | None
"""The operation, the ordering key and the item of a call, or None if the call bypasses the batching mechanism.

Calls with equal ordering keys apply in order. The ordering key is None for a read. The item is None if the call must
keep its order but cannot be batched.
"""
Bind = Callable[..., Binding]
"""A function that takes the arguments of a repository method. If the function raises an error, the call runs
separately, so that the repository method can reject the arguments."""


def encode_valid(items: list[Any], encode: Callable[[list[Any]], Iterable[Row | None]]) -> list[Row | None]:
    """Return the encoded form of each item, or None for an invalid item. Valid items are encoded in bulk."""
    try:
        return [*encode(items)]
    except InvalidInputError:
        return [None] if len(items) == 1 else [encode_valid([item], encode)[0] for item in items]


def sorted_columns(names: Sequence[str], rows: list[Row]) -> dict[str, list[Any]]:
    """Return rows as array parameters, sorted by their first value, so that concurrent batches cannot deadlock.

    A column that contains only None becomes an empty array, which `unnest` pads with NULLs.
    """
    columns = zip(*sorted(rows), strict=True)  # The first values are distinct, so no other values are compared.
    return {
        name: [] if column[0] is None and column.count(None) == len(column) else [*column]
        for name, column in zip(names, columns, strict=False)
    }
