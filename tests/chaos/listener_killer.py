"""Repeatedly terminate the connections on which storages listen and notify."""

import threading
import traceback
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg

LISTENERS = r"""
    FROM pg_stat_activity
    WHERE datname = current_database() AND query ~ '^(LISTEN |SELECT count\(pg_notify|SHOW transaction_read_only)'
"""
_KILL = f"SELECT inet_server_port(), pg_terminate_backend(pid) {LISTENERS}"


@contextmanager
def kill_listeners(url: str) -> Generator[list[int]]:
    """Kill the primary's listeners twice per second. Yield a list that gets the server's port for each of them."""
    ports: list[int] = []
    stop = threading.Event()

    def keep_killing() -> None:
        while not stop.wait(0.5):
            try:
                with psycopg.connect(url, autocommit=True, connect_timeout=2) as admin:
                    ports.extend(port for port, was_killed in admin.execute(_KILL) if was_killed)
            except psycopg.OperationalError as error:  # The test may have stopped or frozen the server.
                # After a timeout, a reference cycle keeps psycopg's socket open, which would look like a library leak.
                traceback.clear_frames(error.__traceback__)

    with ThreadPoolExecutor(1) as threads:
        killing = threads.submit(keep_killing)
        try:
            yield ports
        finally:
            stop.set()
        killing.result()
