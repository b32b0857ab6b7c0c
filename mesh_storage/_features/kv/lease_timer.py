"""Track the remaining time of a lease using only the local process's clock."""

from __future__ import annotations

from mesh_storage._util.clock import now
from mesh_storage._util.fork_safety import Process


class LeaseTerm:
    """The client-side timer of a lease.

    The timer starts before the request is sent, so it always runs out before the lease expires on the server.
    """

    def __init__(self, token: int, seconds: float, asked: float) -> None:
        self.process = Process.current
        self.token = token
        self._seconds = seconds
        self._end = asked + seconds
        self.over = False
        """Whether the lease was released or taken over by another holder."""

    @property
    def left(self) -> float:
        """Seconds until the lease expires unless it is renewed. 0 after the lease has ended, and in a forked child."""
        if self.over or self.process.is_inherited:
            return 0.0
        return max(0.0, self._end - now())

    def renew(self, asked: float) -> None:
        """Restart the timer from `asked`, the time of the renewal request. An expired lease stays expired."""
        if self.left:
            self._end = asked + self._seconds

    def end(self) -> None:
        self.over = True
