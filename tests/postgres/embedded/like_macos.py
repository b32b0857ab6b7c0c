"""Run a Python script, and the supervisors that it starts, with the properties of macOS that affect the bundled server.

python like_macos.py SCRIPT [ARGUMENT ...]
"""

import errno
import os
import runpy
import selectors
import subprocess
import sys
from pathlib import Path

SOCKET_PATH_LIMIT = 103
MISSING = ("/proc/", "/dev/shm/")  # noqa: S108 - only compared


class Kqueue(selectors.PollSelector):
    """A selector that a forked process does not inherit."""

    def __init__(self):
        super().__init__()
        self._creator = os.getpid()

    def select(self, timeout=None):
        if os.getpid() != self._creator:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        return super().select(timeout)


def audit(event, arguments):
    if event in ("open", "os.mkdir", "os.listdir", "os.scandir") and f"{arguments[0]}/".startswith(MISSING):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
    is_path = event in ("socket.bind", "socket.connect") and isinstance(arguments[1], str)
    if is_path and len(os.fsencode(arguments[1])) > SOCKET_PATH_LIMIT:
        raise OSError("AF_UNIX path too long")


def main():
    access, call = os.access, subprocess.call

    def call_in_imitation(command, **options):
        if command[:2] == [sys.executable, "-I"]:
            command = [*command[:2], __file__, *command[2:]]
        return call(command, **options)

    os.access = lambda path, *mode, **options: not f"{path}/".startswith(MISSING) and access(path, *mode, **options)
    subprocess.call = call_in_imitation
    selectors.DefaultSelector = Kqueue
    sys.addaudithook(audit)
    del sys.argv[0]
    if not sys.flags.isolated:
        sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
