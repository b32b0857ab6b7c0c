"""The `notify` setting: after a send has committed, tell waiting receivers to look before their next poll.

A notification is only a hint, so it must never fail or delay a caller. One thread therefore notifies and listens, for
both APIs, on a connection outside the pool. The sender's own transaction does not notify, because NOTIFY holds a
server-wide lock until its commit has reached the disk.
"""

from __future__ import annotations

import logging
import math
import socket
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from contextvars import Context
from typing import Any
from zlib import crc32

import psycopg
from psycopg import sql

from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.error_translation import translate
from mesh_storage._util import clock, platforms
from mesh_storage._util.backoff import Backoff
from mesh_storage._util.fork_safety import Process, keep_for_parent, renew_after_fork
from mesh_storage.errors import MeshStorageError

logger = logging.getLogger("mesh_storage")

_CHANNELS = [f"mesh_storage_{number}" for number in range(256)]
"""With a single channel, 100 unrelated sends per second cost each idle consumer 4.6% of a core."""
_NOTIFY = "SELECT count(pg_notify(name, '')) FROM string_to_table(%s, ' ') AS name"
_PAUSE_PER_SEND_S = 0.01
_MAX_PAUSE_S = 0.05
_BURST_S = 0.1
"""The pauses that an idle sender may skip. A busy one collects its sends, so that they share a statement."""
_CHECK_S = 5.0
"""The interval at which the connection is tested, because a failover may leave it silent instead of closing it."""
_FIRST_RETRY_S = 0.05
_LONGEST_RETRY_S = 2.0
_SILENT_FAILURES = 3
_GIVE_WAY_S = 30.0
_CLOSE_S = 0.1
"""How long `close` waits for the last notification to be sent."""

Wake = Callable[[set[str]], object]
"""A function that the notifier's thread calls with the channels that may have new deliveries."""


def choose_channel(receiver: str) -> str:
    """Return the receiver's channel. Any role may listen, so a channel reveals only eight bits of a checksum."""
    return _CHANNELS[crc32(receiver.encode()) % len(_CHANNELS)]


class _ForkedError(Exception):
    """Under gevent, the thread is a greenlet that survives a fork. It must leave the parent's sockets alone."""


class Notifier:
    """Sends and receives the notifications of one storage, from its first send or wait until it is closed."""

    def __init__(
        self, get_server: Callable[[], Server | None], connect: Callable[[Server], psycopg.Connection[Any]]
    ) -> None:
        self._get_server = get_server
        self._connect = connect
        self._is_closed = False
        self._has_warned = False
        self._start_empty()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Leave the connection and the waiting callers to the parent process."""
        keep_for_parent((self._connection, self._alarm))
        self._start_empty()

    def _start_empty(self) -> None:
        self._pending: set[str] = set()
        self._sends = 0
        self._listeners: dict[Wake, set[str]] = {}
        self._wanted: set[str] = set()
        self._started = threading.Lock()
        self._thread: threading.Thread | None = None
        self._alarm: socket.socket | None = None
        self._is_alarmed = False
        self._retry_at = -math.inf
        self._connection: psycopg.Connection[Any] | None = None
        self._backoff = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)

    def announce(self, receivers: Iterable[str]) -> None:
        """Notify receivers whose deliveries have been committed, without waiting."""
        if channels := {*map(choose_channel, receivers)}:
            self._pending |= channels
            self._sends += 1
            if not self._is_alarmed:
                self._is_alarmed = True
                self._wake_thread()

    def listen(self, wake: Wake, channels: set[str]) -> None:
        """Call `wake` for the notifications on these channels, in addition to those that it already gets."""
        self._listeners.setdefault(wake, set()).update(channels)
        if not channels <= self._wanted:
            self._wanted |= channels
            self._wake_thread()

    def forget(self, wake: Wake) -> None:
        self._listeners.pop(wake, None)

    def give_way(self) -> None:
        """Disconnect for a while, because the server has refused a connection that a caller needs."""
        self._retry_at = clock.now() + _GIVE_WAY_S
        if self._alarm is not None:
            self._warn("the server allows no more connections; allow one more for each storage")
            self._wake_thread()

    def close(self) -> None:
        """Send the pending notifications and disconnect. If the server is slow, the thread finishes alone."""
        self._is_closed = True
        self._wake_thread()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(_CLOSE_S)

    def _wake_thread(self) -> None:
        if self._alarm is not None:
            with suppress(OSError):  # The buffer is full, or the thread has ended.
                self._alarm.send(b"\0")
        elif not self._is_closed and self._started.acquire(blocking=False):
            thread = threading.Thread(target=Context().run, args=(self._run,), name="mesh_storage notify", daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                self._warn(error)
            else:
                self._thread = thread

    def _run(self) -> None:
        try:
            alarms, alarm = socket.socketpair()
        except OSError as error:
            self._warn(error)
            return
        with alarms, alarm, suppress(_ForkedError):
            alarm.setblocking(False)
            self._alarm = alarm
            while True:
                self._try_to_serve(alarms)
                self._retry_at = max(self._retry_at, clock.now() + self._backoff.next_pause())
                while not self._is_closed and clock.now() < self._retry_at:
                    _wait(alarms, self._retry_at)
                if self._is_closed:
                    return

    def _try_to_serve(self, alarms: socket.socket) -> None:
        if (server := self._get_server()) is None:  # A lazy storage is still opening.
            self._backoff.reset()
            return
        process = Process.current
        try:
            connection = self._connection = self._connect(server)
            try:
                self._serve(connection, alarms, can_listen=server.local_parameters is None)
            finally:
                if process.is_inherited:
                    raise _ForkedError
                connection.close()
        except (MeshStorageError, psycopg.Error, OSError) as error:
            logger.debug("notifications failed: %s", translate(error))
            if self._backoff.failures >= _SILENT_FAILURES and not self._is_closed:
                self._warn(translate(error))

    def _serve(self, connection: psycopg.Connection[Any], alarms: socket.socket, *, can_listen: bool) -> None:
        """Notify and listen until the storage is closed, or the connection should be given up."""
        heard: set[str] = set()
        role = _read_role(connection)
        check_at = clock.now() + _CHECK_S
        send_at = -math.inf
        process = Process.current
        while clock.now() >= self._retry_at and not process.is_inherited:
            is_last = self._is_closed
            if is_last or clock.now() >= send_at:
                send_at = max(send_at, clock.now() - _BURST_S) + self._send(connection)
            if is_last:
                return
            if added := self._wanted - heard:
                heard |= added
                self._start_listening(connection, added, can_listen=can_listen)
            if clock.now() >= check_at:
                if _read_role(connection) != role:
                    return
                check_at = clock.now() + _CHECK_S
                self._has_warned &= not can_listen
            self._wake_listeners({notification.channel for notification in connection.notifies(timeout=0)})
            self._backoff.reset()
            _wait(alarms, send_at if self._is_alarmed else check_at, connection.fileno())

    def _send(self, connection: psycopg.Connection[Any]) -> float:
        """Send the pending notifications, and return the pause that they have earned."""
        self._is_alarmed = False
        if not (channels := self._pending.copy()):
            return 0.0
        self._pending -= channels
        sends, self._sends = self._sends, 0
        try:
            connection.execute(_NOTIFY, [" ".join(channels)])
        except psycopg.Error:
            self._pending |= channels  # The next connection tries again.
            raise
        return min(_MAX_PAUSE_S, sends * _PAUSE_PER_SEND_S)

    def _start_listening(self, connection: psycopg.Connection[Any], channels: set[str], *, can_listen: bool) -> None:
        if not can_listen:
            self._warn("a pooler in transaction mode cannot listen; connect this process directly to the server")
            return
        connection.execute(sql.SQL("; ").join(sql.SQL("LISTEN {}").format(sql.Identifier(name)) for name in channels))
        self._wake_listeners(channels)  # Earlier notifications were missed.

    def _wake_listeners(self, channels: set[str]) -> None:
        for wake, wanted in self._listeners.copy().items():
            if notified := channels & wanted:
                with suppress(RuntimeError):  # The listener's event loop is closed.
                    wake(notified)

    def _warn(self, reason: object) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "messages wait for the next poll for as long as 'notify' is unavailable: %s",
                str(reason),
                extra={"event": "notify"},
            )


def _read_role(connection: psycopg.Connection[Any]) -> object:
    return connection.execute("SHOW transaction_read_only").fetchone()


def _wait(alarms: socket.socket, until: float, *others: int) -> None:
    """Wait for an alarm, for input on another socket, or until a `clock.now()` time."""
    poll = platforms.create_poll()
    for fileno in (alarms.fileno(), *others):
        poll.register(fileno, platforms.POLLIN)
    process = Process.current
    ready = dict(poll.poll(math.ceil(max(0.0, until - clock.now()) * 1000)))
    if process.is_inherited:
        raise _ForkedError
    if alarms.fileno() in ready:
        alarms.recv(4096)
