"""A process that repeatedly competes for a lease and records when it held the lease.

See tests/leases/test_elections.py.

Times come from CLOCK_MONOTONIC, which all processes on a machine share. Each record means that the process saw `held`
as true at some point between the record's two times.
"""

import os
import random
import sys
import time
from collections.abc import Callable
from datetime import timedelta

from mesh_storage import Lease, MeshStorage, MeshStorageError, UnavailableError

NAME = "leader"


def writes_late(storage: MeshStorage, lease: Lease) -> bool:
    """Write as the lease holder, and return whether a holder with a larger token had already written."""
    try:
        with storage.begin(timeout=5, lease=lease) as uow:
            last = uow.state.find("last token")
            uow.state.put("last token", b"%d" % lease.token)
            return last is not None and int(last.value) > lease.token
    except MeshStorageError:  # The lease was lost, or the server is unavailable.
        return False


def lead(storage: MeshStorage, lease: Lease, seconds: float, note: Callable[[str], object]) -> None:
    """Record repeatedly that the lease is held, until it is lost or `seconds` have passed."""
    end = time.monotonic() + seconds
    while (before := time.monotonic()) < end and lease.held:
        note(f"{lease.token} {before!r} {time.monotonic()!r}")
        if random.random() < 0.05 and writes_late(storage, lease):
            raise AssertionError("a late write was not refused")
        time.sleep(0.002)


def opened(url: str) -> MeshStorage:
    """Open the storage, retrying until the server is available."""
    while True:
        try:
            return MeshStorage.open(url)
        except UnavailableError:
            time.sleep(0.05)


def main(url: str, path: str, ttl: str, seconds: str) -> None:
    """Hold the lease for up to `seconds` at a time, while the wall clock jumps."""
    right = time.time
    time.time = lambda: right() + random.choice((-1e6, -1, 0, 1, 1e6))
    storage = opened(url)
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)  # Creating the file signals readiness.

    def note(words: str) -> None:
        os.write(file, f"{words}\n".encode())

    while True:
        try:
            with storage.lease(NAME, b"%d" % os.getpid(), ttl=timedelta(seconds=float(ttl)), wait=60) as lease:
                lead(storage, lease, random.uniform(0.5, 1) * float(seconds), note)
        except MeshStorageError:
            time.sleep(0.05)
        except BaseException as error:
            note(repr(error))
            raise


if __name__ == "__main__":
    main(*sys.argv[1:])
