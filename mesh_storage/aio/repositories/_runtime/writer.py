"""The interface through which repositories write messages, deliveries and node states, on one server or on Citus."""

from __future__ import annotations

from typing import Any, Protocol, TypeVar

from mesh_storage._features.messaging.sql.enqueue import NO_SUCH_KEY
from mesh_storage._features.messaging.types import Delivery
from mesh_storage._postgres.statement import Parameters, Row, Step
from mesh_storage.errors import InvalidInputError

T = TypeVar("T")
Columns = dict[str, list[Any]]


class AsyncWriter(Protocol):
    """The steps of a write that depend on where the rows are stored. The repositories decide which steps to take."""

    async def put_states(self, columns: Columns) -> list[Row]:
        """Replace node states, and return their keys and generated columns."""
        ...

    async def merge_states(self, columns: Columns) -> list[Row]:
        """Merge patches into node states, and return the whole rows."""
        ...

    async def store_many(self, columns: Columns) -> int:
        """Insert messages, and return how many were new."""
        ...

    async def send(self, values: Parameters, options: Parameters) -> Row | None:
        """Store and queue a message, and return the row of `enqueue.send`."""
        ...

    async def send_stored(self, values: Parameters, options: Parameters) -> Row | None:
        """Queue a stored message, and return the row of `enqueue.send_stored`."""
        ...

    async def send_many(self, columns: Columns, positions: dict[str, int], options: Parameters) -> int:
        """Store messages, queue the new ones in the order of their positions, and return their number."""
        ...

    async def send_many_stored(self, keys: list[Row], positions: dict[str, int], options: Parameters) -> int:
        """Queue the stored messages with these (receiver, id) pairs, and return how many had never been queued."""
        ...

    async def fetch_digests(self, columns: Columns) -> list[Row]:
        """Return the stored messages that may conflict with the given ones, with digests in place of their content."""
        ...

    async def fetch_messages(self, ids: list[str], receivers: set[str]) -> list[Row]:
        """Return the rows of `claim.MESSAGES_OF` for deliveries to these receivers."""
        ...

    async def has_unique_ids(self) -> bool:
        """Return whether a message id is unique across all receivers."""
        ...

    async def acknowledge_with_result(self, delivery: Delivery, result: bytes) -> list[Row]:
        """Delete a leased delivery unless it has an ordering key, record its result, and return its row."""
        ...

    async def record_results(self, deliveries: list[Delivery], result: bytes) -> None:
        """Store the result of deliveries that this transaction has acknowledged."""
        ...

    async def plan_withdrawal(self, message_id: str) -> list[Step]:
        """Return the statements that cancel a message's deliveries."""
        ...

    def combine(self, by_receiver: list[list[T]]) -> list[list[T]]:
        """Combine one list for each receiver into one list for each statement."""
        ...

    def bind_receivers(self, receivers: list[str]) -> tuple[bool, list[str] | str]:
        """Return `many_receivers` for a statement, and the value of its `receiver` parameter."""
        ...


def other_receivers_error() -> InvalidInputError:
    """Return the error for a message that would be stored in another shard than its delivery."""
    return InvalidInputError(
        "in a distributed database, a message can be sent to its to_node only: send one message to each receiver",
        field="receivers",
        sqlstate=NO_SUCH_KEY,
    )
