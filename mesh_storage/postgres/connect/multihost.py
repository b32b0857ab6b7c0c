"""Connecting to the first of several addresses that answers, in a thread of its own, which can be abandoned.

libpq and psycopg wait for one host after another, each for whole seconds; a host that is frozen would use up the time
of those after it. This relies on `psycopg.pq`, which has libpq's functions by their own names (PostgreSQL manual,
34.1), and on the constructor of psycopg's connections; `tests/test_dependencies.py` pins both.
"""

from __future__ import annotations

import ipaddress
import math
import os
import random
import select
import socket
import threading
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from contextvars import copy_context
from typing import Any, TypeVar

import psycopg
from psycopg import pq
from psycopg.conninfo import make_conninfo
from psycopg.pq.abc import PGconn

from mesh_storage.postgres.connect import libpq_env
from mesh_storage.util import clock

T = TypeVar("T")

_ANSWER_S = 0.25
"""How long an address has to answer, at least, before another one is asked as well, or it counts as silent."""
_PATIENCE_S = 5.0
"""How long an address has to answer, at most, before another one is asked as well."""
_SILENT_S = 30.0
"""How long an address that was silent comes after all others."""
_LOOK_S = 0.1
"""How often an attempt looks whether anybody still waits for it."""
_FOREVER_S = 86_400.0
"""Stands for no limit."""
_PER_HOST = ("host", "hostaddr", "port")
_OF_HOSTS = (*_PER_HOST, "load_balance_hosts", "target_session_attrs")
"""The parameters that decide which hosts are asked."""
_OF_PSYCOPG = ("context", "prepare_threshold")
"""Arguments that psycopg does not pass on to libpq."""

_silent: dict[tuple[str, ...], float] = {}
"""When each address was last found to be silent, by `clock.now()`."""


def connecting(parameters: Mapping[str, Any], seconds: float | None) -> Future[PGconn]:
    """Start to connect; a connection established after the future was cancelled is closed.

    Each address has the same share of the seconds before the next one is asked as well. There is no other limit: cancel
    the future, by `abandon`, when they are over.
    """
    future = Future[PGconn]()

    def connect() -> None:
        try:
            pgconn = _Race(parameters, _FOREVER_S if seconds is None else seconds).winner(
                lambda: not future.cancelled()
            )
        except BaseException as error:  # noqa: BLE001 - whoever waits raises it
            with suppress(InvalidStateError):
                future.set_exception(error)
        else:
            try:
                future.set_result(pgconn)
            except InvalidStateError:
                pgconn.finish()

    threading.Thread(target=connect, name="mesh_storage connect", daemon=True).start()
    return future


def abandon(future: Future[PGconn]) -> None:
    """Wait no more for a connection, and close one that was made meanwhile."""
    if not future.cancel() and not future.cancelled() and future.exception() is None:
        future.result().finish()


def in_thread(work: Callable[[], T], name: str = "mesh_storage connect") -> Future[T]:
    """Call a function in a thread of its own, with the caller's context variables; it goes on if nobody waits."""
    future = Future[T]()
    future.set_running_or_notify_cancel()  # a waiter that is cancelled must not mark the future as done

    def call() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - whoever waits raises it
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=[call], name=name, daemon=True).start()
    return future


class _Asked:
    """An address that was asked for a connection, which libpq makes step by step."""

    def __init__(self, place: Mapping[str, Any], hidden: tuple[str, ...]) -> None:
        self.key = _key(place)
        self._heard = clock.now()
        self.waits_for = select.POLLOUT
        self._hidden = hidden
        with libpq_env.masked_env_vars(hidden):
            self.pgconn: PGconn = pq.PGconn.connect_start(_conninfo(place))
        self.failed = self.pgconn.status == pq.ConnStatus.BAD

    def proceed(self) -> bool:
        """Take the next step; return whether the connection is made."""
        with libpq_env.masked_env_vars(self._hidden):
            status = self.pgconn.connect_poll()
        self._heard = clock.now()
        self.failed = status == pq.PollingStatus.FAILED
        self.waits_for = select.POLLIN if status == pq.PollingStatus.READING else select.POLLOUT
        return status == pq.PollingStatus.OK

    @property
    def is_silent(self) -> bool:
        """Whether the last step was so long ago that it has stopped answering."""
        return clock.now() - self._heard >= _ANSWER_S


class _Race:
    """Asks one address after another, and takes the first that answers."""

    def __init__(self, parameters: Mapping[str, Any], seconds: float) -> None:
        self._hidden = libpq_env.ignored_variables(parameters)
        self._waiting = _in_order(_places(parameters, self._hidden))
        self._asked: list[_Asked] = []
        self._failures: list[str] = []
        self._turn = clock.now()
        self._end = self._turn + seconds

    def winner(self, is_wanted: Callable[[], bool]) -> PGconn:
        """Return the first connection that is made, as long as one is wanted.

        Raises:
            psycopg.OperationalError: All addresses have refused, or nobody wants a connection any more.
        """
        try:
            while self._waiting or self._asked:
                if not is_wanted() and all(each.is_silent for each in self._asked):
                    break
                if self._waiting and clock.now() >= self._turn:
                    self._ask_next()
                for each in self._ready():
                    if each.proceed():
                        return self._take(each)
                    if each.failed:
                        self._drop(each)
            raise psycopg.OperationalError("\n".join(dict.fromkeys(self._failures)))
        finally:
            for each in self._asked:
                each.pgconn.finish()
                if each.is_silent:
                    _silent[each.key] = clock.now()

    def _ask_next(self) -> None:
        """Ask the next address, or look up those of a name, and set the time when it is another one's turn."""
        moment = clock.now()
        place, *self._waiting = self._waiting
        until = self._end
        if self._waiting or self._asked:
            share = (self._end - moment) / (len(self._waiting) + 1)
            until = moment + min(max(share, _ANSWER_S), _PATIENCE_S)
        if _is_name(place):
            self._look_up(place, until - moment)
            return
        self._turn = until
        self._asked.append(_Asked(place, self._hidden))
        if self._asked[-1].failed:
            self._drop(self._asked[-1])

    def _look_up(self, place: dict[str, Any], seconds: float) -> None:
        try:
            addresses = _addresses(place["host"], seconds)
        except TimeoutError:
            _silent[_key(place)] = clock.now()
            self._failures.append(f"the name {place['host']!r} could not be looked up in time")
        except (OSError, UnicodeError) as error:
            self._failures.append(f"the name {place['host']!r} could not be looked up: {error}")
        else:
            places = _balanced([{**place, "hostaddr": address} for address in addresses])
            self._waiting = _in_order([*places, *self._waiting])

    def _ready(self) -> list[_Asked]:
        """Wait for answers until the next turn, or for a moment; return those who have given one."""
        if not self._asked:
            return []
        seconds = min(_LOOK_S, max(0.0, self._turn - clock.now())) if self._waiting else _LOOK_S
        poll = select.poll()  # anew, since libpq may have changed the socket
        asked = {each.pgconn.socket: each for each in self._asked}
        for number, each in asked.items():
            poll.register(number, each.waits_for)
        return [asked[number] for number, _ in poll.poll(math.ceil(seconds * 1000))]

    def _take(self, asked: _Asked) -> PGconn:
        self._asked.remove(asked)
        _silent.pop(asked.key, None)
        asked.pgconn.nonblocking = 1  # as psycopg's connections expect
        return asked.pgconn

    def _drop(self, asked: _Asked) -> None:
        """Note why an address has refused; it is the next one's turn."""
        self._asked.remove(asked)
        self._failures.append(asked.pgconn.error_message.decode(errors="replace").strip())
        asked.pgconn.finish()
        self._turn = clock.now()


def _places(parameters: Mapping[str, Any], hidden: tuple[str, ...]) -> list[dict[str, Any]]:
    """Return the parameters for each of several hosts, in the order in which libpq would ask them."""
    of_hosts = _completed(parameters, hidden)
    values = [of_hosts.get(name, "").split(",") for name in _PER_HOST]
    number = max(map(len, values))
    if any(len(each) not in (1, number) for each in values):
        return [dict(parameters)]  # libpq says what is wrong
    hosts = zip(*(each * number if len(each) == 1 else each for each in values), strict=True)
    places = _balanced([{**parameters, **of_hosts, **dict(zip(_PER_HOST, host, strict=True))} for host in hosts])
    if of_hosts.get("target_session_attrs") == "prefer-standby":
        return [{**place, "target_session_attrs": attribute} for attribute in ("standby", "any") for place in places]
    return places


def _balanced(places: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return places in their order, or in a random one if that is asked for."""
    if places and places[0].get("load_balance_hosts") == "random":
        random.shuffle(places)
    return places


def _completed(parameters: Mapping[str, Any], hidden: tuple[str, ...]) -> dict[str, str]:
    """Return what decides about hosts, with what libpq's environment and service file say of it.

    libpq reveals that only for a connection, so one is begun that it refuses before it asks any server.
    """
    explicit = {name: str(parameters[name] or "") for name in _OF_HOSTS if name in parameters}
    if len(explicit) == len(_OF_HOSTS):
        return explicit
    with libpq_env.masked_env_vars(hidden):
        refused = pq.PGconn.connect_start(_conninfo({**parameters, "sslmode": "none"}))
    around = {option.keyword.decode(): os.fsdecode(option.val) for option in refused.info if option.val}
    return {name: value for name, value in around.items() if name in _OF_HOSTS} | explicit


def _conninfo(parameters: Mapping[str, Any]) -> bytes:
    return make_conninfo("", **{name: value for name, value in parameters.items() if name not in _OF_PSYCOPG}).encode()


def _in_order(places: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return places in their order, but those last that were silent just now."""
    moment = clock.now()
    return sorted(places, key=lambda place: moment - _silent.get(_key(place), -math.inf) < _SILENT_S)


def _key(place: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(str(place.get(name, "")) for name in _PER_HOST)


def _is_name(place: Mapping[str, Any]) -> bool:
    """Return whether the host is a name that has to be looked up: no address, and no directory of a socket."""
    host = str(place.get("host") or "")
    if not host or place.get("hostaddr") or host.startswith(("/", "@")):
        return False
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


def _addresses(name: str, seconds: float) -> list[str]:
    """Look a name up; the search goes on in its thread if it takes longer."""
    answers = in_thread(lambda: socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)).result(max(0.0, seconds))
    return [str(address[0]) for *_, address in answers]
