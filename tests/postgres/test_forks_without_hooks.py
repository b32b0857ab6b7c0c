"""uWSGI forks without Python's hooks, so the first call in a worker resets the pools while other code may run."""

import pytest

from tests.support.platforms import needs_posix
from tests.support.processes import python

pytestmark = needs_posix("fork")

PROGRAM = """
import ctypes, os, signal, sys, threading
from sqlalchemy import text
from mesh_storage import MeshStorage
from mesh_storage._util import fork_safety

def read_backend(storage):
    with storage.begin() as uow:
        return uow.session.scalar(text("SELECT pg_backend_pid()"))

def request(*_):
    found.extend(map(read_backend, storages))

def thread():
    second.start()
    second.join(0.3)  # The thread must wait for the reset, so this normally times out.

def signal_handler():
    signal.signal(signal.SIGUSR1, request)
    signal.raise_signal(signal.SIGUSR1)

def failure():
    raise ConnectionError

class Interruption:
    is_done = False

    def after_fork(self):
        if not self.is_done:
            self.is_done = True
            globals()[sys.argv[2]]()

storages = [MeshStorage.open(sys.argv[1]) for _ in range(2)]
parents = {*map(read_backend, storages)}
fork_safety._forked = [Interruption(), *fork_safety._forked]
found = []
if not ctypes.PyDLL(None).fork():
    signal.alarm(60)
    second = threading.Thread(target=request)
    try:
        request()
    except ConnectionError:
        request()
    if second.ident:
        second.join()
    print(len(found), len(parents.intersection(found)), flush=True)
    os._exit(0)
os.wait()
assert {*map(read_backend, storages)} == parents
"""


@pytest.mark.parametrize(("interruption", "calls"), [("thread", 4), ("signal_handler", 4), ("failure", 2)])
def test_interrupted_reset_lends_no_connection_of_the_parent(mesh_storage_url, interruption, calls):
    assert python(PROGRAM, mesh_storage_url, interruption) == f"{calls} 0"
