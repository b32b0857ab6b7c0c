"""Roll out a command in waves, and halt once too many nodes have failed in total.

Each wave is one message with many receivers. Here, six nodes of the second wave fail.
"""

import threading

from mesh_storage import MeshStorage, Message

FLEET = [f"node-{number:03}" for number in range(600)]


def roll_out(storage, command, nodes, wave_size=200, tolerated=5):
    """Return the id of the wave that failed, or None."""
    for start in range(0, len(nodes), wave_size):
        receivers = nodes[start : start + wave_size]
        wave = storage.messages.send(Message(from_node="api", to_node="fleet", json=command), receivers=receivers)
        counts = storage.messages.wait_for_results(wave.id, timeout=600)
        storage.messages.withdraw(wave.id)  # A node that is offline must not install it later.
        tolerated -= len(receivers) - counts["done"]
        if tolerated < 0:
            return wave.id
    return None


def install(uow, delivery):
    if delivery.receiver in FLEET[350:356]:
        uow.messages.fail(delivery, json={"error": "no space left"})
    else:
        uow.messages.ack(delivery, json={"installed": delivery.message.json()["firmware"]})


def main():
    stop = threading.Event()
    with MeshStorage.open("memory:") as storage:
        devices = threading.Thread(target=lambda: storage.consume(FLEET, install, stop=stop))
        devices.start()
        failed_wave = roll_out(storage, {"firmware": "2.0"}, FLEET)
        stop.set()
        devices.join()
        outcomes = storage.messages.stream_results(failed_wave)
        print(*(outcome.receiver for outcome in outcomes if outcome.state == "failed"))


if __name__ == "__main__":
    main()
