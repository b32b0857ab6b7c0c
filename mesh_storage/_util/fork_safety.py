"""Handle the connections that a forked child inherits from its parent."""

from __future__ import annotations

import os
import weakref
from typing import ClassVar, Protocol

from mesh_storage._util import platforms


class Forked(Protocol):
    """An object that must be reset in a forked child."""

    def after_fork(self) -> None:
        """Reset the object's state without touching the parent's resources."""
        ...


class Process:
    """Identifies the process that owns a resource. Checking this object is cheaper than calling `os.getpid()`."""

    current: ClassVar[Process]

    def __init__(self) -> None:
        self.id = os.getpid()
        self.is_inherited = False
        """True in a forked child if this object represents the parent process, whose resources the child has inherited.
        """


Process.current = Process()
_forked: weakref.WeakSet[Forked] = weakref.WeakSet()
_kept_for_parent: list[object] = []


def renew_after_fork(pool: Forked) -> None:
    """Call a pool's `after_fork` in every forked child, as long as the pool exists."""
    _forked.add(pool)


def keep_for_parent(inherited: object) -> None:
    """Keep inherited connections alive forever, because closing them would also close them for the parent."""
    _kept_for_parent.append(inherited)


def renew_pools() -> None:
    """Reset all connection pools in a forked child.

    A pool calls this function directly if the fork bypassed Python's fork hooks, as happens in uWSGI.
    """
    Process.current.is_inherited = True
    Process.current = Process()
    for pool in list(_forked):
        pool.after_fork()


platforms.register_at_fork(after_in_child=renew_pools)
