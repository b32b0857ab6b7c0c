"""Try several server addresses in a background thread, and use the first address that responds.

libpq and psycopg try hosts sequentially, with timeouts in whole seconds, so a frozen host would use up the time
available for the remaining hosts. The caller can stop waiting for the thread at any time. This module relies on
`psycopg.pq`, which wraps libpq's functions (PostgreSQL manual, "Database Connection Control Functions"), and on the
constructor of psycopg's connection classes. `tests/test_dependencies.py` checks that these psycopg interfaces still
work as expected.
"""

import ipaddress
import math
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from functools import partial
from typing import Any

import psycopg
from psycopg import pq
from psycopg.conninfo import make_conninfo
from psycopg.pq.abc import PGconn

from mesh_storage._postgres.connect import libpq_env, passwords
from mesh_storage._postgres.connect.conninfo import PER_HOST, split_hosts
from mesh_storage._postgres.error_translation import is_connection_limit
from mesh_storage._util import clock, platforms
from mesh_storage._util.threads import in_thread

_MIN_WAIT_S = 0.25
"""Minimum time in seconds to wait for an address to respond.

Only after this time is the next address tried in parallel, or the address marked as unresponsive.
"""
_MAX_WAIT_S = 5.0
"""Maximum time in seconds to wait for an address before also trying the next address."""
_SILENT_S = 30.0
"""Time in seconds during which an unresponsive address is tried after all other addresses."""
_CHECK_INTERVAL_S = 0.1
"""Interval in seconds at which a connection attempt checks whether the caller is still waiting."""
_FOREVER_S = 86_400.0
"""The timeout in seconds that is used when the caller sets no limit."""
_HOST_PARAMETERS = (*PER_HOST, "load_balance_hosts", "target_session_attrs", "user")
"""Connection parameters that determine which hosts are tried, and with which password."""
_NOT_FOR_LIBPQ = ("context", "prepare_threshold", passwords.SOURCE)

_silent: dict[tuple[str, ...], float] = {}
"""The time (a `clock.now()` value) at which each address was last found unresponsive."""


def connecting(parameters: Mapping[str, Any], seconds: float | None, *, waits_at_limit: bool) -> Future[PGconn]:
    """Start connecting in a background thread, and return a future for the connection.

    Each address gets an equal share of `seconds` before the next address is tried in parallel. The attempt does not
    time out by itself, so the caller must call `abandon` when the time is up. A connection that is established after
    the future was canceled is closed. With `waits_at_limit`, the attempt is repeated while the server has too many
    connections.
    """
    future = Future[PGconn]()
    end = clock.now() + (_FOREVER_S if seconds is None else seconds)

    def race() -> PGconn:
        while True:
            try:
                return _Race(parameters, end).winner(lambda: not future.cancelled())
            except psycopg.OperationalError as error:
                # Give up before the caller does, so that it reports the refusal instead of a timeout.
                has_time = seconds is not None and not future.cancelled() and clock.now() + 4 * _MIN_WAIT_S < end
                if not (waits_at_limit and has_time and is_connection_limit(str(error))):
                    raise
            time.sleep(_MIN_WAIT_S)

    def connect() -> None:
        try:
            pgconn = race()
        except BaseException as error:  # noqa: BLE001 - re-raised by the future
            with suppress(InvalidStateError):
                future.set_exception(error)
        else:
            try:
                future.set_result(pgconn)
            except InvalidStateError:
                pgconn.finish()

    try:
        threading.Thread(target=connect, name="mesh_storage connect", daemon=True).start()
    except BaseException:  # A signal can interrupt the wait for the thread, which then connects anyway.
        abandon(future)
        raise
    return future


def abandon(future: Future[PGconn]) -> None:
    """Stop waiting for a connection, and close it if it has already been established."""
    if not future.cancel() and not future.cancelled() and future.exception() is None:
        future.result().finish()


class _Attempt:
    """A non-blocking libpq connection attempt to a single address."""

    def __init__(self, place: Mapping[str, Any]) -> None:
        self.key = _key(place)
        self._heard = clock.now()
        self.waits_for = platforms.POLLOUT
        self.pgconn: PGconn = pq.PGconn.connect_start(_conninfo(place))
        self.failed = self.pgconn.status == pq.ConnStatus.BAD

    def proceed(self) -> bool:
        """Advance the connection attempt by one step, and return whether the connection is established."""
        status = self.pgconn.connect_poll()
        self._heard = clock.now()
        self.failed = status == pq.PollingStatus.FAILED
        self.waits_for = platforms.POLLIN if status == pq.PollingStatus.READING else platforms.POLLOUT
        return status == pq.PollingStatus.OK

    @property
    def is_silent(self) -> bool:
        """Whether the connection attempt has made no progress for `_MIN_WAIT_S` seconds."""
        return clock.now() - self._heard >= _MIN_WAIT_S


class _Race:
    """Starts staggered connection attempts to a list of addresses, and keeps the first that succeeds."""

    def __init__(self, parameters: Mapping[str, Any], end: float) -> None:
        libpq_env.check_date_style()
        self._waiting = _in_order(_targets(parameters))
        self._asked: list[_Attempt] = []
        self._failures: list[str] = []
        self._turn = clock.now()
        self._end = end
        self._passwords: dict[tuple[object, ...], str] = {}

    def winner(self, is_wanted: Callable[[], bool]) -> PGconn:
        """Return the first connection that is established.

        Raises:
            psycopg.OperationalError: The connection failed for every address, or the caller stopped waiting.
            UnavailableError: The password provider failed.
        """
        try:
            while self._waiting or self._asked:
                if not is_wanted() and all(probe.is_silent for probe in self._asked):
                    break
                if self._waiting and clock.now() >= self._turn:
                    self._try_next()
                for probe in self._ready():
                    if probe.proceed():
                        return self._take(probe)
                    if probe.failed:
                        self._drop(probe)
            raise psycopg.OperationalError("\n".join(dict.fromkeys(self._failures)))
        finally:
            for probe in self._asked:
                probe.pgconn.finish()
                if probe.is_silent:
                    _silent[probe.key] = clock.now()

    def _try_next(self) -> None:
        """Try the next address or resolve the next host name, and schedule the following connection attempt."""
        now = clock.now()
        place, *self._waiting = self._waiting
        until = self._end
        if self._waiting or self._asked:
            share = (self._end - now) / (len(self._waiting) + 1)
            until = now + min(max(share, _MIN_WAIT_S), _MAX_WAIT_S)
        if _is_name(place):
            self._look_up(place, until - now)
            return
        self._turn = until
        self._asked.append(_Attempt(self._with_password(place)))
        if self._asked[-1].failed:
            self._drop(self._asked[-1])

    def _with_password(self, place: dict[str, Any]) -> dict[str, Any]:
        """Add the provider's password, which is fetched again only for a host that needs other arguments."""
        source: passwords.PasswordSource | None = place.get(passwords.SOURCE)
        if source is None:
            return place
        if (key := tuple(source.arguments_for(place).values())) not in self._passwords:
            start = partial(in_thread, partial(source.fetch, place), "mesh_storage password")
            remaining = max(0.0, self._end - clock.now())
            # Give up before the caller does, which would blame the server.
            self._passwords[key] = source.backoffs[key].call(start, remaining - min(_CHECK_INTERVAL_S, remaining / 10))
        return {**place, "password": self._passwords[key]}

    def _look_up(self, place: dict[str, Any], seconds: float) -> None:
        try:
            addresses = _addresses(place["host"], seconds)
        except TimeoutError:
            _silent[_key(place)] = clock.now()
            self._failures.append(f"timed out resolving host name {place['host']!r}")
        except (OSError, UnicodeError) as error:
            self._failures.append(f"could not resolve host name {place['host']!r}: {error}")
        else:
            targets = _balance_hosts([{**place, "hostaddr": address} for address in addresses])
            self._waiting = _in_order([*targets, *self._waiting])

    def _ready(self) -> list[_Attempt]:
        """Wait briefly for socket activity, and return the connection attempts whose sockets are ready.

        The wait ends no later than the time at which the next address must be tried.
        """
        if not self._asked:
            return []
        seconds = min(_CHECK_INTERVAL_S, max(0.0, self._turn - clock.now())) if self._waiting else _CHECK_INTERVAL_S
        poll = platforms.create_poll()  # Create a new poll object, because libpq may have switched sockets.
        asked = {probe.pgconn.socket: probe for probe in self._asked}
        for number, probe in asked.items():
            poll.register(number, probe.waits_for)
        return [asked[number] for number, _ in poll.poll(math.ceil(seconds * 1000))]

    def _take(self, asked: _Attempt) -> PGconn:
        self._asked.remove(asked)
        _silent.pop(asked.key, None)
        asked.pgconn.nonblocking = 1  # psycopg expects a non-blocking connection.
        return asked.pgconn

    def _drop(self, asked: _Attempt) -> None:
        """Record the error of a failed connection attempt, and let the next attempt start immediately."""
        self._asked.remove(asked)
        self._failures.append(asked.pgconn.error_message.decode(errors="replace").strip())
        asked.pgconn.finish()
        self._turn = clock.now()


def _targets(parameters: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the connection parameters for each host, in the order in which libpq would try the hosts."""
    host_parameters = _complete_parameters(parameters)
    if not (hosts := split_hosts(host_parameters)):
        # The numbers of hosts, addresses and ports do not match, so let libpq report the error.
        return [dict(parameters)]
    targets = _balance_hosts([{**parameters, **host_parameters, **host} for host in hosts])
    if host_parameters.get("target_session_attrs") == "prefer-standby":
        return [{**place, "target_session_attrs": attribute} for attribute in ("standby", "any") for place in targets]
    return targets


def _balance_hosts(places: list[dict[str, Any]]) -> list[dict[str, Any]]:
    if places and places[0].get("load_balance_hosts") == "random":
        random.shuffle(places)
    return places


def _complete_parameters(parameters: Mapping[str, Any]) -> dict[str, str]:
    """Return the host selection parameters, including values from environment variables and the service file.

    libpq exposes these values only on a connection object. This function therefore starts a connection with an invalid
    `sslmode`, which libpq rejects before it contacts a server.
    """
    explicit = {name: str(parameters[name] or "") for name in _HOST_PARAMETERS if name in parameters}
    if len(explicit) == len(_HOST_PARAMETERS):
        return explicit
    refused = pq.PGconn.connect_start(_conninfo({**parameters, "sslmode": "none"}))
    resolved = {option.keyword.decode(): os.fsdecode(option.val) for option in refused.info if option.val}
    return {name: value for name, value in resolved.items() if name in _HOST_PARAMETERS} | explicit


def _conninfo(parameters: Mapping[str, Any]) -> bytes:
    return make_conninfo(
        "", **{name: value for name, value in parameters.items() if name not in _NOT_FOR_LIBPQ}
    ).encode()


def _in_order(places: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the hosts in their original order, except that recently unresponsive hosts come last."""
    now = clock.now()
    return sorted(places, key=lambda place: now - _silent.get(_key(place), -math.inf) < _SILENT_S)


def _key(place: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(str(place.get(name, "")) for name in PER_HOST)


def _is_name(place: Mapping[str, Any]) -> bool:
    """Return whether the host is a name that must be resolved, rather than an IP address or a socket directory."""
    host = str(place.get("host") or "")
    if not host or place.get("hostaddr") or host.startswith(("/", "@")):
        return False
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


def _addresses(name: str, seconds: float) -> list[str]:
    """Resolve a host name with a timeout. After a timeout, the lookup continues in its background thread."""
    answers = in_thread(lambda: socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)).result(max(0.0, seconds))
    return [str(address[0]) for *_, address in answers]
