"""Start the service on the database at MESH_STORAGE_URL, or on a temporary database.

    python -m service [--port 8080] [--play]

With --play, the process also simulates the nodes of a network, so that the status page has data to show.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path

import uvicorn

# The examples import each other as top-level modules, also under `python -m examples.service`.
sys.path.insert(0, str(Path(__file__).parent.parent))

from service.app import create_app
from service.background import running
from service.play import play


async def main() -> int:
    """Serve until a signal arrives or a background task fails, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m service", description=__doc__.splitlines()[0])
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--play", action="store_true", help="simulate the nodes of a network")
    given = parser.parse_args()
    logging.basicConfig(format="%(levelname)s: %(name)s: %(message)s")
    os.environ.setdefault("MESH_STORAGE_URL", "memory:")
    failed = asyncio.Event()

    def end() -> None:
        failed.set()
        server.should_exit = True

    # After a failed background task, no signal ends the long polls, so the shutdown timeout cancels them.
    config = uvicorn.Config(create_app(on_failure=end), port=given.port, access_log=False, timeout_graceful_shutdown=3)
    server = uvicorn.Server(config)
    acting = [act(server, f"http://127.0.0.1:{given.port}")] if given.play else []
    async with running(*acting, on_failure=end):
        await server.serve()
    return int(failed.is_set() or not server.started)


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
