"""What a forked child does with the connections that it inherits."""

from __future__ import annotations

import os
import weakref
from typing import ClassVar, Protocol


class Forked(Protocol):
    """An object that must be reset in a forked child."""

    def after_fork(self) -> None:
        """Start afresh, leaving the parent's resources alone."""
        ...


class Process:
    """A process, which whoever owns something of it remembers: to ask it costs less than a system call."""

    current: ClassVar[Process]

    def __init__(self) -> None:
        self.id = os.getpid()
        self.is_inherited = False
        """Whether the running process is a forked child of this one, and has only inherited what this one owns."""


Process.current = Process()
_forked: weakref.WeakSet[Forked] = weakref.WeakSet()
_kept_for_parent: list[object] = []


def renew_after_fork(pool: Forked) -> None:
    """Call a pool's `after_fork` in every forked child, as long as the pool exists."""
    _forked.add(pool)


def keep_for_parent(inherited: object) -> None:
    """Keep inherited connections alive forever: closing them would end them for the parent."""
    _kept_for_parent.append(inherited)


def renew_pools() -> None:
    """Renew all pools in a forked child; a pool does so if the fork did not run Python's hooks, as uWSGI's."""
    Process.current.is_inherited = True
    Process.current = Process()
    for pool in list(_forked):
        pool.after_fork()


os.register_at_fork(after_in_child=renew_pools)
