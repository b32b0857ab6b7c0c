"""Decide when a watch has to end: at its `stop`, with its leases, or with its storage."""

from collections.abc import Callable, Hashable

from mesh_storage._features.kv.leader_threads import Owners
from mesh_storage._features.kv.timing import LeaseTerm, get_held_leases
from mesh_storage._features.queue.handlers import Stop


class Ending:
    """The reasons for which one watch ends. Any thread may check them."""

    NO_KEY: Hashable = (id(None), (), None)
    """The key of a watch that ends only with its storage, or when it is interrupted."""

    def __init__(self, stop: Stop | None, is_closed: Callable[[], bool]) -> None:
        self._stop = stop
        self._is_closed = is_closed
        self._is_interrupted = False
        self._owners: Owners | None = None
        self.leases: tuple[LeaseTerm, ...] = ()
        self.key: Hashable = (id(stop), (), None)
        """A value that is equal for the watches that end together."""

    def follow_leases(self) -> None:
        """Add the leases whose blocks enclose the caller, or else the leaders for which its thread works."""
        self.leases += get_held_leases()
        self._owners = None if self.leases else Owners() or None
        self.key = (id(self._stop), self.leases, self._owners)

    def interrupt(self) -> None:
        self._is_interrupted = True

    def note_outage(self) -> None:
        if self._owners is not None:
            self._owners.note_outage()

    def is_stopped(self) -> bool:
        is_set = self._stop is not None and self._stop.is_set()
        return is_set or any(term.is_stopping for term in self.leases)

    def is_due(self) -> bool:
        if self._is_interrupted or self._is_closed():
            return True
        if self.key == self.NO_KEY:  # This saves a few calls in each round of a mirror.
            return False
        is_blocking = self._owners is not None and self._owners.find_blocked() is not None
        return is_blocking or self.is_stopped() or any(term.is_lost for term in self.leases)

    def raise_if_lost(self) -> None:
        for term in self.leases:
            term.raise_if_lost()
        if self._owners is not None:
            self._owners.raise_if_blocked()
