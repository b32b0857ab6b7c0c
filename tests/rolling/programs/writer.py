"""Write continuously, as a service of the release would, and report the duration of the slowest write.

For each line on stdin, print the total number of writes and the longest write in seconds since the last report. The
program exits at the end of stdin. It exits with an error if a write fails permanently or a storage cannot be opened.
"""

import itertools
import logging
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from mesh_storage import MeshStorage, Message, Node, UnitOfWork

THREADS = 3
logging.getLogger("mesh_storage").addHandler(logging.NullHandler())  # An error that `run` retries is not a failure.
ended = threading.Event()
waits: list[float] = []


def write(worker: int) -> int:
    """Write until stopped, and return the number of writes."""
    with MeshStorage.open() as storage:
        for number in itertools.count():
            name = f"{worker}-{number}"

            def work(uow: UnitOfWork, name: str = name) -> None:
                uow.messages.send(Message(id=name, from_node="node", to_node=name, content=b"content"))
                uow.nodes.put(Node(name=f"node-{worker}", ip_address=name))
                uow.state.put(name, b"value")
                uow.node_states.put(f"node-{worker}", {"number": name})
                uow.runtime_config.put(f"key-{worker}", name)
                uow.messages.ack(uow.messages.claim(name))

            began = time.monotonic()
            storage.run(work, within=60)
            waits.append(time.monotonic() - began)
            if ended.is_set():
                return number + 1
    raise AssertionError


def restart() -> int:
    """Repeatedly open a storage and check its health, until stopped."""
    for number in itertools.count(1):
        with MeshStorage.open() as storage:
            health = storage.health()
            assert health.ok, health
        if ended.wait(0.05):
            return number
    raise AssertionError


with ThreadPoolExecutor(THREADS + 1) as threads:
    writers = [threads.submit(write, worker) for worker in range(THREADS)]
    everybody = [*writers, threads.submit(restart)]
    for each in everybody:
        each.add_done_callback(lambda _: ended.set())
    answered = 0
    for _ in sys.stdin:
        enough = len(waits) + 2 * THREADS  # Allow for each thread to finish its current write and one more.
        while len(waits) < enough and not ended.is_set():
            time.sleep(0.01)
        print(len(waits), max(waits[answered:]), flush=True)
        answered = len(waits)
    ended.set()
print(sum(each.result() for each in writers), everybody[-1].result())
