"""Start the service on the database at MESH_STORAGE_URL, or on a temporary database.

    python -m service [--port 8080] [--play]

With --play, the process also simulates the nodes of a network, so that the status page has data to show.
"""

import argparse
import asyncio
import logging
import sys
from contextlib import suppress
from pathlib import Path

import uvicorn

# The examples import each other as top-level modules, also under `python -m examples.service`.
sys.path.insert(0, str(Path(__file__).parent.parent))

from service.app import app
from service.background import tasks
from service.play import play


async def main() -> int:
    """Serve until a signal arrives or a background task fails, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m service", description=__doc__.splitlines()[0])
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--play", action="store_true", help="simulate the nodes of a network")
    given = parser.parse_args()
    logging.basicConfig(format="%(levelname)s: %(name)s: %(message)s")
    server = uvicorn.Server(uvicorn.Config(app, port=given.port, access_log=False, timeout_graceful_shutdown=3))
    if given.play:
        tasks.append(lambda: act(server, f"http://127.0.0.1:{given.port}"))
    await server.serve()
    return int(not server.started)


async def act(server: uvicorn.Server, url: str) -> None:
    """Start the simulation as soon as the server is running."""
    while not server.started:  # noqa: ASYNC110 - uvicorn has no startup event to await
        await asyncio.sleep(0.1)
    print(
        f"\nLive status page: {url}/\nThe failed deliveries that are logged here are part of the simulation, which "
        'periodically disconnects a city. They are listed on that page, under "Dead messages".\n',
        flush=True,
    )
    await play(url)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        sys.exit(asyncio.run(main()))
