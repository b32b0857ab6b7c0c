"""Receive the notifications of commits, and wake the waiting readers of one storage before their next poll.

A notification is only a hint, so it must never fail or delay a caller. One thread therefore listens, for both APIs, on
a connection outside the pool. Writers notify on their own connections (see `channels.py`), unless they have written
directly to a Citus worker.

The thread runs only while it has work, because a server that forks without Python's hooks cannot survive a thread that
waits for the GIL. The connection stays open for the next thread.
"""

import logging
import math
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg import sql

from mesh_storage._postgres.channels import (
    ACKNOWLEDGEMENTS,
    HEARTBEATS,
    NO_CHANNELS,
    RESULTS,
    Channels,
    build_notification,
)
from mesh_storage._postgres.connect.target import Server
from mesh_storage._postgres.error_translation import translate
from mesh_storage._util import clock, platforms
from mesh_storage._util.backoff import Backoff
from mesh_storage._util.fork_safety import Process, keep_for_parent, renew_after_fork
from mesh_storage.errors import MeshStorageError

logger = logging.getLogger("mesh_storage")

_PAUSE_S = 0.004
"""The time for which a busy thread collects notifications, because each round takes the GIL from the application."""
_BURST_S = 0.1
"""The pauses that an idle thread may skip."""
_HEARTBEAT_PAUSE_S = 0.05
_HEARTBEAT_BURST_S = 2.0
"""Heartbeats are announced 20 times per second after the first 40. Announcing all cost a fleet 6% to 30% more CPU."""
_RESULT_PAUSE_S = 0.025
_RESULT_BURST_S = 0.1
"""Results are announced 40 times per second after the first four, so that acknowledgements keep their throughput."""
_CHECK_S = 5.0
"""The interval at which the connection is tested, because a failover may leave it silent instead of closing it."""
_FIRST_RETRY_S = 0.05
_LONGEST_RETRY_S = 2.0
_RESTART_S = 0.5
_SILENT_FAILURES = 3
_GIVE_WAY_S = 30.0
_JOIN_S = 0.5
"""How long a caller waits for the thread to end. If the server is slow, the thread finishes alone."""

type Wake = Callable[[set[str]], object]
"""A function that the notifier's thread calls with the channels that were notified."""


class _ForkedError(Exception):
    """Under gevent, the thread is a greenlet that survives a fork. It must leave the parent's sockets alone."""


@dataclass(slots=True)
class _Listener:
    wake: Wake
    channels: set[str] = field(default_factory=set[str])
    patience: float = 0.0


class Notifier:
    """Receives the notifications of one storage. No method takes a lock, so finalizers may call them."""

    def __init__(
        self, get_server: Callable[[], Server | None], connect: Callable[[Server], psycopg.Connection[Any]]
    ) -> None:
        self._get_server = get_server
        self._connect = connect
        self._is_closed = False
        self._has_warned = False
        self._heartbeat_at = -math.inf
        self._result_at = -math.inf
        self._start_empty()
        renew_after_fork(self)

    def after_fork(self) -> None:
        """Leave the connection and the waiting callers to the parent process."""
        keep_for_parent((self._connection, self._alarm))
        self._start_empty()

    def _start_empty(self) -> None:
        self._pid = os.getpid()
        self._pending: set[str] = set()
        self._is_sender = False
        self._listeners: dict[object, _Listener] = {}
        self._wanted: set[str] = set()
        self._running = threading.Lock()
        """The holder of this lock owns the connection."""
        self._thread: threading.Thread | None = None
        self._alarm: socket.socket | None = None
        self._retry_at = -math.inf
        self._restart_at = -math.inf
        self._connection: psycopg.Connection[Any] | None = None
        self._backoff = Backoff(_FIRST_RETRY_S, _LONGEST_RETRY_S)

    def limit(self, channels: Channels) -> Channels:
        """Return the channels that a write should notify. Frequent heartbeats and results are left to a poll."""
        if channels is HEARTBEATS:
            now = clock.now()
            if now < self._heartbeat_at:
                return NO_CHANNELS
            self._heartbeat_at = max(self._heartbeat_at, now - _HEARTBEAT_BURST_S) + _HEARTBEAT_PAUSE_S
        elif channels is RESULTS or channels is ACKNOWLEDGEMENTS:
            if channels is ACKNOWLEDGEMENTS and not channels <= self._wanted:  # This storage has never waited for one.
                return NO_CHANNELS
            now = clock.now()
            if now < self._result_at:
                return NO_CHANNELS
            self._result_at = max(self._result_at, now - _RESULT_BURST_S) + _RESULT_PAUSE_S
        return channels

    def announce(self, channels: Channels) -> None:
        """Notify channels in the background, for a commit on a server to which no reader listens."""
        if not channels <= self._pending or self._alarm is None:
            self._pending |= channels
            self._is_sender = True
            self._wake_thread()

    def listen(self, owner: object, wake: Wake, channels: Channels, patience: float = 0.0) -> None:
        """Add channels to those of `owner`. A `wake` that several owners share is called once for all of them.

        `patience` is the time for which the owner lets the thread collect frequent notifications.
        """
        if (server := self._get_server()) is not None and server.local_parameters is not None:
            return  # A pooler in transaction mode cannot listen.
        listener = self._listeners.get(owner) or self._listeners.setdefault(owner, _Listener(wake))
        listener.channels |= channels
        listener.patience = patience
        if not channels <= self._wanted or self._alarm is None:
            self._wanted |= channels
            self._wake_thread()

    def resume(self) -> None:
        """Start the thread if that has failed before. Waiting readers call this whenever they poll."""
        if self._alarm is None:
            self._wake_thread()

    def forget(self, owner: object) -> None:
        if self._listeners.pop(owner, None) is not None and not self._has_work():
            self._wake_thread()

    def join(self) -> None:
        """If no listener is left, wait for the thread to end."""
        thread = self._thread
        if thread is not None and thread is not threading.current_thread() and not self._has_work():
            thread.join(_JOIN_S)

    def give_way(self) -> None:
        """Disconnect for a while, because the server has refused a connection that a caller needs."""
        self._retry_at = clock.now() + _GIVE_WAY_S
        if self._alarm is not None:
            self._warn("the server allows no more connections; allow one more for each storage")
        self._wake_thread()

    def close(self) -> None:
        """Send the pending notifications and disconnect."""
        self._is_closed = True
        if self._pid == os.getpid():  # Otherwise, a fork has bypassed Python's hooks.
            self._wake_thread()
            self.join()

    def _has_work(self) -> bool:
        return not self._is_closed and (self._is_sender or bool(self._listeners))

    def _must_disconnect(self) -> bool:
        return self._connection is not None and (self._is_closed or clock.now() < self._retry_at)

    def _wake_thread(self) -> None:
        if (alarm := self._alarm) is not None:
            with suppress(OSError):  # The buffer is full, or the thread is ending and will check for work again.
                alarm.send(b"\0")
        elif self._has_work() and clock.now() >= self._restart_at and self._running.acquire(blocking=False):
            thread = threading.Thread(target=Context().run, args=(self._run,), name="mesh_storage notify", daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                self._postpone_start(error)
            else:
                self._thread = thread
        elif self._must_disconnect() and self._running.acquire(blocking=False):
            self._disconnect()
            self._finish()

    def _postpone_start(self, error: Exception) -> None:
        """Let a later call start the thread, because the process has run out of threads or file descriptors."""
        self._warn(error)
        self._restart_at = clock.now() + _RESTART_S
        self._running.release()

    def _finish(self) -> None:
        """Give up the connection, and then act on the requests that have arrived in the meantime."""
        self._alarm = None
        self._running.release()
        self._wake_thread()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _run(self) -> None:
        try:
            alarms, alarm = socket.socketpair()
        except OSError as error:
            self._postpone_start(error)
            return
        with alarms, alarm, suppress(_ForkedError):
            alarm.setblocking(False)
            self._alarm = alarm
            while True:
                if clock.now() < self._retry_at:
                    self._disconnect()
                    if self._has_work():
                        _wait(alarms, self._retry_at)
                elif not self._try_to_serve(alarms):
                    self._retry_at = max(self._retry_at, clock.now() + self._backoff.next_pause())
                if not self._has_work():
                    break
            self._finish()

    def _try_to_serve(self, alarms: socket.socket) -> bool:
        """Serve until no work is left, and return False if the connection should be replaced after a pause."""
        if (server := self._get_server()) is None:  # A lazy storage is still opening.
            self._backoff.reset()
            return False
        if server.local_parameters is not None:
            self._listeners.clear()  # They were added before the storage had opened.
            self._wanted.clear()
        if not self._has_work() and not self._pending:
            return True
        process = Process.current
        try:
            try:
                self._connection = self._connection or self._connect(server)
                return self._serve(self._connection, alarms)
            finally:
                if process.is_inherited:
                    raise _ForkedError
        except RuntimeError as error:  # The thread that connects could not be started.
            self._warn(error)
            return False
        except (MeshStorageError, psycopg.Error, OSError) as error:
            logger.debug("notifications failed: %s", translate(error))
            if self._backoff.failures >= _SILENT_FAILURES and self._has_work():
                self._warn(translate(error))
            self._disconnect()
            return False

    def _serve(self, connection: psycopg.Connection[Any], alarms: socket.socket) -> bool:
        heard: set[str] = set()
        role = _read_role(connection)
        check_at = clock.now() + _CHECK_S
        resume_at = -math.inf
        process = Process.current
        while clock.now() >= self._retry_at and not process.is_inherited:
            is_last = not self._has_work()
            self._send(connection)
            if is_last:
                if not self._is_closed:  # Unread notifications would fill the server's queue.
                    connection.execute("UNLISTEN *")
                return True
            if added := self._wanted - heard:
                heard |= added
                commands = (sql.SQL("LISTEN {}").format(sql.Identifier(name)) for name in added)
                connection.execute(sql.SQL("; ").join(commands))
                self._wake_listeners(added)  # Earlier notifications were missed.
            if clock.now() >= check_at:
                if _read_role(connection) != role:
                    break
                check_at = clock.now() + _CHECK_S
                self._has_warned = False
            self._wake_listeners({notification.channel for notification in connection.notifies(timeout=0)})
            self._backoff.reset()
            patience = min((listener.patience for listener in self._listeners.copy().values()), default=0.0)
            resume_at = max(resume_at, clock.now() - _BURST_S) + max(_PAUSE_S, patience)
            if (pause := resume_at - clock.now()) > 0:
                time.sleep(pause)
            if not process.is_inherited:
                _wait(alarms, check_at, connection.fileno())
        return False

    def _send(self, connection: psycopg.Connection[Any]) -> None:
        if channels := frozenset(self._pending):
            self._pending -= channels
            try:
                connection.execute(build_notification(channels), prepare=False)
            except psycopg.Error:
                self._pending |= channels  # The next connection tries again.
                raise

    def _wake_listeners(self, channels: set[str]) -> None:
        listeners = self._listeners.copy().values()
        for wake in {listener.wake for listener in listeners if not channels.isdisjoint(listener.channels)}:
            with suppress(RuntimeError):  # The listener's event loop is closed.
                wake(channels)

    def _warn(self, reason: object) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "readers wait for their next poll for as long as 'notify' is unavailable: %s",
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
