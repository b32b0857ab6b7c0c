"""The chaos workload of devices, which claim and acknowledge their commands with concurrent direct calls."""

from collections.abc import Callable, Coroutine
from typing import Any

from mesh_storage import ConflictError, Delivery, MeshStorageError, Message
from tests.chaos.direct_worker import LEASE_S, MAX_CLAIMS, DirectWorker
from tests.chaos.history import Acknowledgment

DEVICE_KINDS = ("command", "claim", "waiting claim", "ack", "ack with result")
_RECEIVERS = tuple(f"device-{number}" for number in range(12))


class Device(DirectWorker):
    """A thread or task that sends a command, claims for a receiver that others also use, and acknowledges."""

    def _choose(self) -> Callable[[str], Coroutine[Any, Any, None]]:
        super()._choose()  # Choose the same options as the other workers.
        return self._exchange

    async def _exchange(self, token: str) -> None:
        if self._number % 2:
            await self._send_command(token)
            return
        for delivery in await self._claim():
            await self._acknowledge(delivery, self._random.choice([None, token.encode(), token.encode()]))

    async def _send_command(self, token: str) -> None:
        receiver = self._random.choice(_RECEIVERS)
        key = self._random.choice([None, None, "commands"])
        earlier = self._record.latest_command.get(receiver)
        async with self._writing("command", token, "messages", token) as messages:
            await messages.send(Message(id=token, from_node="a", to_node=receiver, content=token.encode()), key=key)
            if key is not None:
                self._record.latest_command[receiver] = token
                self._record.predecessors[token] = earlier

    async def _claim(self) -> list[Delivery]:
        receiver = self._random.choice(_RECEIVERS)
        limit = self._random.choice([1, 3])
        kind, options = self._random.choice([("claim", {}), ("waiting claim", {"wait": 0.3})])
        try:
            async with self._calling(kind, self._timeout, **options) as view:
                deliveries: list[Delivery] = await view.messages.claim(
                    receiver, limit=limit, lease=LEASE_S, max_attempts=MAX_CLAIMS, **options
                )
        except MeshStorageError as error:
            self._note(error)
            return []
        self._record.claims.extend((delivery.message.id, delivery.token) for delivery in deliveries)
        keyed = sum(delivery.key is not None for delivery in deliveries)
        if len(deliveries) > limit or keyed > 1 or any(delivery.receiver != receiver for delivery in deliveries):
            self._record.fault(f"a {kind} for {limit} deliveries of {receiver} returned {deliveries}")
        if deliveries:
            self._count_success(kind, self._timeout)
        return deliveries

    async def _acknowledge(self, delivery: Delivery, result: bytes | None) -> None:
        """Acknowledge a delivery. Some calls name the wrong receiver, and must fail without affecting their batch."""
        claim = self._random.choice([delivery, delivery.receipt])
        receiver = "stranger" if self._random.random() < 0.05 else self._random.choice([None, delivery.receiver])
        kind = "ack" if result is None else "ack with result"
        ack = Acknowledgment(self._side, delivery.message.id, delivery.token, result)
        self._record.acknowledgments.append(ack)
        try:
            async with self._calling(kind, self._timeout) as view:
                await view.messages.ack(claim, receiver=receiver, result=result)
        except ConflictError as error:
            ack.outcome = error.committed
            self._record.errors[f"ConflictError {error.committed}"] += 1
        except MeshStorageError as error:
            ack.outcome = error.committed
            self._note(error)
        else:
            ack.outcome = "acknowledged"
            self._count_success(kind, self._timeout)
            if receiver == "stranger":
                self._record.fault(f"{ack} succeeded for the wrong receiver")

    async def drain(self) -> None:
        """Acknowledge the remaining commands after the faults have ended, waiting for abandoned leases to expire."""
        messages = self._storage.messages
        while deliveries := await messages.claim(
            _RECEIVERS, limit=100, lease=60, max_attempts=MAX_CLAIMS, wait=LEASE_S + 1
        ):
            await messages.ack(deliveries, result=b"")
            self._record.acknowledgments.extend(
                Acknowledgment("drain", delivery.message.id, delivery.token, b"", "acknowledged")
                for delivery in deliveries
            )
