"""Run one server of the Raft group, storing its log in the database at MESH_STORAGE_URL.

python -m raft PORT PORT_OF_ANOTHER ...
"""

import argparse
import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress

from mesh_storage import HardState, MeshStorageError, UnavailableError
from mesh_storage.aio import AsyncMeshStorage
from raft.calls import call, serve
from raft.follower import Follower
from raft.leader import Leader
from raft.tickets import Tickets

_ELECTION_TIMEOUT_S = 0.5
"""The election timeout in seconds. Each server checks for the timeout at randomized intervals."""


class Server:
    """A Raft server that acts as a follower, starts an election if there is no leader, and leads if it wins."""

    def __init__(self, storage: AsyncMeshStorage, port: int, others: list[int]) -> None:
        self._storage = storage
        self._port = port
        self._others = others
        self._tickets = Tickets(storage)
        self._follower = Follower(storage, self._tickets)
        self._leader: Leader | None = None
        self._latest_term = 0
        """The latest term seen in a response from another server."""

    async def run(self) -> None:
        """Handle RPCs and run elections until cancelled."""
        answers: dict[str, Callable[..., Awaitable[object]]] = {
            "vote": self._follower.vote,
            "append": self._follower.append,
            "install": self._follower.install,
            "draw": self._draw,
        }
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(serve(self._port, answers))
            tasks.create_task(self._stand())

    async def _draw(self, person: str) -> int | None:
        """Issue a ticket number to a person, or return None if this server is not the leader."""
        return None if self._leader is None else await self._leader.draw(person)

    async def _stand(self) -> None:
        """Start an election whenever the election timeout passes without contact from a leader."""
        clock = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(random.uniform(1, 2) * _ELECTION_TIMEOUT_S)
            if clock() - self._follower.heard > _ELECTION_TIMEOUT_S:
                # If this server's database is unavailable, the other servers elect a leader among themselves.
                with suppress(MeshStorageError):
                    await self._campaign()

    async def _campaign(self) -> None:
        """Request votes in a new term, and become the leader on winning a majority (Raft paper, section 5.2)."""
        async with self._storage.begin() as uow:
            log = uow.consensus_log
            term = max(self._latest_term, (await log.hard_state()).term) + 1
            await log.vote(term, str(self._port))
            state = await log.hard_state()
        votes = await asyncio.gather(*(self._ask(port, state) for port in self._others))
        if 1 + sum(votes) > (1 + len(votes)) / 2:
            self._leader = Leader(self._storage, self._tickets, state, self._others)
            try:
                await self._leader.lead()
            except* MeshStorageError:  # The term has ended, or the database is unavailable.
                pass
            finally:
                self._leader = None

    async def _ask(self, port: int, state: HardState) -> bool:
        """Request a vote from another server, and return whether it was granted."""
        try:
            answer = await call(port, "vote", state.term, str(self._port), state.last_term, state.last_index)
        except OSError:
            return False
        self._latest_term = max(self._latest_term, answer["term"])
        return bool(answer["done"])


async def main() -> None:
    """Run the server until the process is killed."""
    logging.basicConfig(level=logging.ERROR)  # Lost connections are expected in this example.
    parser = argparse.ArgumentParser(prog="python -m raft", description=__doc__.splitlines()[0])
    parser.add_argument("port", type=int, help="the port to listen on, on localhost")
    parser.add_argument("others", type=int, nargs="+", help="the ports of the other servers")
    given = parser.parse_args()
    while True:
        with suppress(UnavailableError):  # The database may be unavailable for longer than `open` waits.
            async with AsyncMeshStorage.open() as storage:
                await Server(storage, given.port, given.others).run()


if __name__ == "__main__":
    asyncio.run(main())
