"""Request tickets from a group of three servers while killing the servers at random, then check the results.

    python -m raft.play [SECONDS]

Each server has a separate database in a temporary directory, which is deleted at the end.
"""

import asyncio
import os
import random
import signal
import socket
import sys
import tempfile
from asyncio.subprocess import Process
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

from raft.calls import call
from raft.checks import Ticket, wrong_logs, wrong_tickets

_CONCURRENT_CLIENTS = 4
_KILL_PROBABILITY = 0.02


class Play:
    """A simulation that runs three servers and their clients, and injects failures."""

    def __init__(self, folder: Path) -> None:
        self.databases = {port: folder / str(port) for port in _unused_ports(3)}
        self._processes: dict[int, Process] = {}
        self._leader = next(iter(self.databases))
        """The port of the server that issued the last ticket."""
        self.tickets: list[Ticket] = []
        self.killed: Counter[str] = Counter()

    async def run(self, seconds: float) -> None:
        """Run for `seconds` after the first ticket is issued, then wait until every pending request has a ticket."""
        servers = [asyncio.create_task(self._keep(port)) for port in self.databases]
        clock = asyncio.get_running_loop().time
        await self._draw("the first")
        self._kill("processes", self._leader)
        end = clock() + seconds
        await asyncio.gather(*(self._draw_until(end, queue) for queue in range(_CONCURRENT_CLIENTS)))
        for server in servers:
            server.cancel()
        await asyncio.wait(servers)

    async def _keep(self, port: int) -> None:
        """Run a server process, and restart it whenever it is killed."""
        others = [str(other) for other in self.databases if other != port]
        environment = {**os.environ, "MESH_STORAGE_URL": f"embedded:{self.databases[port]}"}
        while True:
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "raft", str(port), *others, env=environment, cwd=Path(__file__).parents[1]
            )
            self._processes[port] = process
            try:
                await process.wait()
            except asyncio.CancelledError:
                process.kill()
                await process.wait()
                raise

    def _kill(self, kind: str, port: int) -> None:
        """Kill a server process or its database. Both restart automatically."""
        # Ignore a process that has not restarted since it was last killed.
        with suppress(FileNotFoundError, ProcessLookupError):
            if kind == "processes":
                self._processes[port].kill()
            else:
                pid = (self.databases[port] / "data" / "postmaster.pid").read_text().split()[0]
                os.kill(int(pid), signal.SIGKILL)
            self.killed[kind] += 1

    async def _draw_until(self, end: float, queue: int) -> None:
        """Request tickets sequentially until the time `end`, occasionally killing a server or a database."""
        position = 0
        while asyncio.get_running_loop().time() < end:
            position += 1
            await self._draw(f"{queue}/{position}")
            while random.random() < _KILL_PROBABILITY:
                self._kill(random.choice(["processes", "databases"]), random.choice(list(self.databases)))

    async def _draw(self, person: str) -> None:
        """Request a ticket for one person, retrying until a ticket is issued."""
        clock = asyncio.get_running_loop().time
        asked_at = clock()
        number = None
        while number is None:
            with suppress(OSError):
                number = await call(self._leader, "draw", person)
            if number is None:  # The server is not the leader, or it has died.
                self._leader = random.choice(list(self.databases))
                await asyncio.sleep(0.01)
        self.tickets.append(Ticket(asked_at, clock(), number))


def _unused_ports(number: int) -> list[int]:
    """Return free ports below the ephemeral range, so that a restarted server can bind its port again."""
    with ExitStack() as opened:
        found: list[int] = []
        while len(found) < number:
            port = random.randrange(15_000, 32_000)
            with suppress(OSError):
                opened.enter_context(socket.create_server(("127.0.0.1", port)))
                found.append(port)
        return found


def main(seconds: float = 30) -> int:
    """Run the simulation, print the results, and return the exit status."""
    with tempfile.TemporaryDirectory() as folder:
        play = Play(Path(folder))
        asyncio.run(play.run(seconds))
        wrong = wrong_tickets(play.tickets) + wrong_logs(play.databases.values())
    print(f"{len(play.tickets)} people drew a ticket, while servers were killed: {dict(play.killed)}")
    print("\n".join(wrong) or "Every client got a unique number in request order, and the logs agree.")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main(*map(float, sys.argv[1:])))
