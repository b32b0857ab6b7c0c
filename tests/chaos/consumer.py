"""A consumer process for test_consumers.py, whose handler fails at random in several ways.

    python -m tests.chaos.consumer URL RECEIVER LEASE consume|consume_batches

The process exits when its standard input is closed.
"""

import os
import random
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta

from pydantic import SecretStr
from sqlalchemy import text

from mesh_storage import Delivery, MeshStorage, Settings, UnavailableError, UnitOfWork
from tests.chaos.disturber import APPLICATION

EFFECT = text("INSERT INTO effects (id, key, content) VALUES (:id, :key, :content)")


def handle(uow: UnitOfWork, delivery: Delivery) -> None:
    """Insert one row for the message, and sometimes fail before or after the insert."""
    chance = random.random()
    if chance < 0.01:
        raise ValueError("before the effect")
    given = {"id": delivery.message.id, "key": delivery.key, "content": delivery.message.content.decode()}
    uow.session.execute(EFFECT, given)
    if chance < 0.02:
        raise ValueError("after the effect")
    if chance < 0.024:  # Terminate the connection before the acknowledgment.
        with MeshStorage.open(settings=settings(sys.argv[1])) as other, other.begin() as beside:
            pid = uow.session.execute(text("SELECT pg_backend_pid()")).scalar_one()
            beside.session.execute(text("SELECT pg_terminate_backend(:pid)"), {"pid": pid})
    elif chance < 0.027:
        os.kill(os.getpid(), signal.SIGKILL)
    elif chance < 0.030:  # Freeze until the test resumes the process, after its lease has expired.
        os.kill(os.getpid(), signal.SIGSTOP)


def handle_batch(uow: UnitOfWork, deliveries: Sequence[Delivery]) -> None:
    """Handle each delivery. A failure must also roll back the effects of the earlier deliveries in the batch."""
    for delivery in deliveries:
        handle(uow, delivery)


def settings(url: str) -> Settings:
    return Settings(
        url=SecretStr(url), application_name=APPLICATION, pool_size=2, connect_timeout=3, statement_timeout=5,
        lock_timeout=3, slow_unit_of_work=0,
    )  # fmt: skip


def main(url: str, receiver: str, lease: str, method: str) -> None:
    """Consume messages until standard input is closed."""
    stop = threading.Event()

    def wait() -> None:
        sys.stdin.read()
        stop.set()

    threading.Thread(target=wait, daemon=True).start()
    storage = None
    while storage is None and not stop.wait(0.1):
        with suppress(UnavailableError):  # The process may start while there is no primary.
            storage = MeshStorage.open(settings=settings(url))
    if storage is None:
        return
    with storage:
        seconds = timedelta(seconds=float(lease))
        options = {"lease": seconds, "poll": 0.05, "max_attempts": 50, "stop": stop}
        if method == "consume_batches":
            storage.consume_batches(receiver, handle_batch, batch=10, **options)
        else:
            storage.consume(receiver, handle, batch=5, **options)


if __name__ == "__main__":
    main(*sys.argv[1:])
