"""Roll out a command in waves, and halt as soon as too many nodes have failed in total.

Each wave is one message with many receivers. Here, six nodes of the second wave fail.
"""

import threading
import time

from ulid import ULID

from mesh_storage import MeshStorage, Message

FLEET = [f"node-{number:03}" for number in range(600)]


def roll_out(storage, content, nodes, wave_size=200, tolerated=5):
    """Return the id of the wave that failed, or None."""
    for start in range(0, len(nodes), wave_size):
        command = Message(id=str(ULID()), from_node="api", to_node="fleet", content=content)
        wave = storage.messages.send(command, receivers=nodes[start : start + wave_size], expires=600)
        while True:
            counts = storage.messages.count_results(wave.id)
            failed = counts["dead"] + counts["expired"]
            if failed > tolerated:
                storage.messages.withdraw(wave.id)
                return wave.id
            if counts["done"] + failed == counts.total():
                tolerated -= failed
                break
            time.sleep(0.2)
    return None


def install(uow, delivery):
    if delivery.receiver in FLEET[350:356]:
        uow.messages.bury(delivery, "no space left")
    else:
        uow.messages.ack(delivery.receipt, receiver=delivery.receiver, result=b"installed")


def main():
    stop = threading.Event()
    with MeshStorage.open("memory:") as storage:
        devices = threading.Thread(target=lambda: storage.consume(FLEET, install, stop=stop))
        devices.start()
        failed_wave = roll_out(storage, b"firmware 2.0", FLEET)
        stop.set()
        devices.join()
        outcomes = storage.messages.stream_results(failed_wave)
        print(*(outcome.receiver for outcome in outcomes if outcome.state == "dead"))


if __name__ == "__main__":
    main()
