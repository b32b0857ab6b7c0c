"""Print the messages of the receiver `b`, up to the one whose id is the argument."""

import sys
import threading

from mesh_storage import MeshStorage

stop = threading.Event()


def handle(_uow, delivery):
    print(delivery.message.content.decode())
    if delivery.message.id == sys.argv[1]:
        stop.set()


with MeshStorage.open() as storage:
    storage.consume("b", handle, stop=stop)
