"""A process that runs one periodic task, and sometimes kills or freezes itself in the middle of a run.

python -m tests.chaos.task_runner URL LEASE
"""

import os
import random
import signal
import sys
import threading

from sqlalchemy import text

from mesh_storage import MeshStorage
from mesh_storage._features.kv.timing import SCHEDULE_PREFIX, TaskSchedule
from mesh_storage.sync._features.leases import tasks
from tests.chaos.consumer import settings

INTERVAL_S = 0.25


def work(uow):
    schedule = TaskSchedule.decode("t", uow.state.get(SCHEDULE_PREFIX + "t").value)
    uow.state.put("row that a frozen process keeps locked", b"")
    uow.session.execute(text("INSERT INTO runs VALUES (:due, extract(epoch FROM now()))"), {"due": schedule.due})
    if random.random() < 0.1:
        os.kill(os.getpid(), random.choice([signal.SIGKILL, signal.SIGSTOP]))


def main(url, lease):
    tasks._LEASE_S = float(lease)
    stop = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), stop.set()), daemon=True).start()
    with MeshStorage.open(settings=settings(url), lazy=True) as storage:
        storage.every("t", INTERVAL_S, work, stop=stop)


if __name__ == "__main__":
    main(*sys.argv[1:])
