"""How long a lease is held, by the clock of this process alone."""

from __future__ import annotations

from mesh_storage.util.clock import now
from mesh_storage.util.fork_safety import Process


class LeaseTerm:
    """How long one holder has the lease, counted from before each request, so that it ends before the server's does."""

    def __init__(self, token: int, seconds: float, asked: float) -> None:
        self.process = Process.current
        self.token = token
        self._seconds = seconds
        self._end = asked + seconds
        self.over = False
        """Whether it was given up or taken by another."""

    @property
    def left(self) -> float:
        """The seconds until it is over unless it is renewed; 0 once it is over, and in a forked child."""
        if self.over or self.process.is_inherited:
            return 0.0
        return max(0.0, self._end - now())

    def renew(self, asked: float) -> None:
        """Count from a later request; once it is over, it stays so."""
        if self.left:
            self._end = asked + self._seconds

    def end(self) -> None:
        self.over = True
