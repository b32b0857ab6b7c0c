"""The notifications that the commit of a transaction sends to the readers that wait for its writes."""

from collections.abc import Iterable
from typing import Protocol

from mesh_storage._postgres.channels import NO_CHANNELS, Channels, choose_receiver_channels
from mesh_storage._postgres.notifier import Notifier
from mesh_storage._postgres.statement import Statement


class _Pool(Protocol):
    notifier: Notifier | None
    last_commit: object


class PendingNotifications:
    """The channels that the next commit notifies. A savepoint's rollback keeps them, which is harmless."""

    __slots__ = ("_pool", "changes_versions", "channels")

    def __init__(self, pool: _Pool) -> None:
        self._pool = pool
        self.channels = NO_CHANNELS
        self.changes_versions = False
        """Whether the transaction may have written to a table whose rows the process caches."""

    def add_write(self, statement: Statement) -> None:
        """Let the commit announce a write to the watches and caches of its tables."""
        self.changes_versions |= statement.changes_versions
        if self._pool.notifier is not None and not statement.channels <= self.channels:
            self.channels |= self._pool.notifier.limit(statement.channels)

    def add_channels(self, channels: Channels) -> None:
        """Let the commit notify the channels. Call this before a statement that may commit by itself."""
        if self._pool.notifier is not None:
            self.channels |= channels

    def wake_receivers(self, receivers: Iterable[str]) -> None:
        """Let the commit wake the receivers, like `add_channels`."""
        if self._pool.notifier is not None:
            self.channels |= choose_receiver_channels(receivers)

    def expect_any_write(self) -> None:
        """Let the commit invalidate the caches, because a Session may write to any table."""
        self.changes_versions = True

    def forget_writes(self, *, has_session: bool) -> None:
        """Continue after a commit. A Session keeps the connection, and may write again unnoticed."""
        self.changes_versions = has_session

    def invalidate_caches(self) -> None:
        """Make the caches of this process look for changes before their next read."""
        self._pool.last_commit = object()

    def take_channels(self) -> Channels:
        """Return the channels, and begin the next transaction without any."""
        channels = self.channels
        self.channels = NO_CHANNELS
        return channels
