"""A process that stands for election again and again, and writes down when it held the lease.

See tests/leases/test_elections.py.

Times are of CLOCK_MONOTONIC, which all processes of a machine share. What is written down was true: a holder saw
`held` at some moment between the two times.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Callable
from datetime import timedelta

from mesh_storage import Lease, MeshStorage, MeshStorageError, UnavailableError

NAME = "leader"


def writes_late(storage: MeshStorage, lease: Lease) -> bool:
    """Write as the holder; return whether somebody with a larger token wrote before."""
    try:
        with storage.begin(timeout=5, lease=lease) as uow:
            last = uow.state.find("last token")
            uow.state.put("last token", b"%d" % lease.token)
            return last is not None and int(last.value) > lease.token
    except MeshStorageError:  # overtaken, or the server is away
        return False


def lead(storage: MeshStorage, lease: Lease, seconds: float, note: Callable[[str], object]) -> None:
    """Note that the lease is held, for as long as it is."""
    end = time.monotonic() + seconds
    while (before := time.monotonic()) < end and lease.held:
        note(f"{lease.token} {before!r} {time.monotonic()!r}")
        if random.random() < 0.05 and writes_late(storage, lease):
            raise AssertionError("a late write was not refused")
        time.sleep(0.002)


def opened(url: str) -> MeshStorage:
    """Open the storage, as soon as its server is there."""
    while True:
        try:
            return MeshStorage.open(url)
        except UnavailableError:
            time.sleep(0.05)


def main(url: str, path: str, ttl: str, seconds: str) -> None:
    """Lead for up to so many seconds at a time, with a wall clock that jumps."""
    right = time.time
    time.time = lambda: right() + random.choice((-1e6, -1, 0, 1, 1e6))
    storage = opened(url)
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)  # this one is ready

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
