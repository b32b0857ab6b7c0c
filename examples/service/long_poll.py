"""A long poll that ends when its client disconnects. FastAPI does not cancel the handler of such a request."""

import asyncio

from fastapi import Request

from mesh_storage import Delivery
from mesh_storage.aio import AsyncMeshStorage


async def claim_while_connected(
    request: Request, storage: AsyncMeshStorage, receiver: str, wait: float
) -> list[Delivery]:
    """Wait for a delivery, but leave it for the client's next request if the client disconnects."""
    claim = asyncio.create_task(storage.messages.claim(receiver, wait=wait))

    async def cancel_on_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass
        if wait:  # Only a long poll requeues its deliveries when it is cancelled.
            claim.cancel()

    disconnect = asyncio.create_task(cancel_on_disconnect())
    try:
        await asyncio.wait([claim])
    finally:
        claim.cancel()
        disconnect.cancel()
    deliveries = [] if claim.cancelled() else claim.result()
    if deliveries and (disconnect.done() or await request.is_disconnected()):  # Both happened at once.
        await storage.messages.nack(deliveries, delay=0)
        return []
    return deliveries
