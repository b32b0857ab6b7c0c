"""Generated ids follow the order of creation, and a forked child can create them."""

from mesh_storage import MeshStorage, Node
from tests.support.platforms import needs_posix
from tests.support.processes import python

FORK_BESIDE_NEW_ID = """
import os, signal, threading
from mesh_storage.models.base import new_id

def blocking_urandom(size, urandom=os.urandom):  # python-ulid holds its lock during this call.
    if size == 10 and threading.current_thread() is creating:
        generating.set()
        forked.wait(0.3)  # This expires if the fork waits for the id.
    return urandom(size)

generating = threading.Event()
forked = threading.Event()
creating = threading.Thread(target=new_id, args=["node"])
os.urandom = blocking_urandom
creating.start()
generating.wait()
if not os.fork():
    signal.alarm(20)
    print(new_id("child"), flush=True)
    os._exit(0)
forked.set()
os.wait()
"""


@needs_posix("fork")
def test_child_creates_an_id_after_a_fork_while_a_thread_creates_one():
    assert python(FORK_BESIDE_NEW_ID).startswith("child_")


def test_ids_follow_the_order_of_creation(mesh_storage_url):
    with MeshStorage.open(mesh_storage_url) as storage, storage.begin() as uow:
        ids = [uow.nodes.add(Node(name=f"n{number}", ip_address="10.0.0.1")).id for number in range(300)]
    assert ids == sorted(ids)
