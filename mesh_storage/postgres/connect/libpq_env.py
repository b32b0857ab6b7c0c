"""Control over libpq's environment variables: honoured for a server, ignored for the bundled one."""

from __future__ import annotations

import ctypes
import functools
import os
import threading
from collections.abc import Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from psycopg import pq

_SET_BY_US = ("PGTZ", "PGDATESTYLE")
"""The variables that would override the time zone and date style we rely on."""
_BEYOND_PARAMETERS = (*_SET_BY_US, "PGGEQO", "PGSERVICE")
"""The variables that libpq honours whatever the connection parameters are (PostgreSQL manual, 34.15)."""
# Where programs, libraries, time zones, certificates and tickets are, and who the user is.
_NEEDED = ("PATH", "HOME", "USER", "LOGNAME", "LANG", "LANGUAGE", "TZ", "TZDIR", "TMPDIR", "ICU_DATA", "LOCPATH")
NEEDED_KINDS = ("LC_", "LD_", "DYLD_", "SSL_CERT_", "OPENSSL_", "KRB5", "NSS_WRAPPER_")
# Where libpq does not treat an empty value as unset, or would read a file of the user.
_NEUTRAL = {
    "connect_timeout": "0",
    "gssencmode": "disable",
    "max_protocol_version": "3.0",
    "min_protocol_version": "3.0",
    "passfile": f"{os.devnull}/none",
    "sslcertmode": "disable",
    "sslmode": "disable",
}


@functools.cache
def neutral_parameters() -> Mapping[str, str]:
    """Return every parameter that has a variable in this libpq, with a value equivalent to libpq's built-in default.

    An explicit parameter overrides its variable. The service is omitted, since no name means none, as is the password,
    which the bundled server never requests.
    """
    return {
        name: _NEUTRAL.get(name, (option.compiled or b"").decode())
        for option in pq.Conninfo.get_defaults()
        if option.envvar and (name := option.keyword.decode()) not in ("service", "password")
    }


def overrides_environment(arguments: Mapping[str, Any], *, besides: Collection[str] = ()) -> bool:
    """Return whether connect arguments leave nothing to the environment, as those of the bundled server do."""
    return neutral_parameters().keys() <= {*arguments, *besides}


def for_programs() -> dict[str, str]:
    """Return what PostgreSQL's programs need of the environment, which is neither a service's secrets nor libpq's."""
    return {name: value for name, value in os.environ.items() if name in _NEEDED or name.startswith(NEEDED_KINDS)}


def ignored_variables(arguments: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the variables that have no say in a connection with these arguments, though libpq would read them."""
    return _BEYOND_PARAMETERS if overrides_environment(arguments) else _SET_BY_US


_hiding = threading.RLock()
# A child forked while variables are hidden would lack them, and could never acquire the lock.
os.register_at_fork(before=_hiding.acquire, after_in_parent=_hiding.release, after_in_child=_hiding.release)
_environ = ctypes.c_void_p.in_dll(ctypes.CDLL(None), "environ")
_without: dict[tuple[int, ...], ctypes.Array[ctypes.c_void_p]] = {}
"""Environments that lack variables, by the addresses of those they have; others may read one at any time later."""
_changed: list[ctypes.Array[ctypes.c_void_p]] = []
"""Those in which somebody has changed a variable, likewise."""


@contextmanager
def masked_env_vars(names: Sequence[str] = _BEYOND_PARAMETERS) -> Generator[None]:
    """Hide variables that no parameter overrides, for the microseconds of one libpq call.

    libpq reads the environment of the process, as other threads do meanwhile: so it is not changed, but another one
    takes its place (environ(7)).
    """
    present = [name for name in names if name in os.environ]
    if not present:
        yield
        return
    with _hiding:
        whole, kept = _environ.value, _lacking(tuple(f"{name}=".encode() for name in present))
        lacking = _without[kept]
        _environ.value = ctypes.addressof(lacking)
        try:
            yield
        finally:
            if _environ.value == ctypes.addressof(lacking) and (*lacking,) == (*kept, None):
                _environ.value = whole
            else:  # somebody has set or removed a variable meanwhile, in this one or in a new one made of it
                _changed.append(_without.pop(kept, lacking))
                for name in present:
                    os.putenv(name, os.environ[name])


def _lacking(variables: tuple[bytes, ...]) -> tuple[int, ...]:
    """Return the addresses of all variables but some, with which there is an environment from now on."""
    addresses: list[int] = []
    place = ctypes.cast(_environ, ctypes.POINTER(ctypes.c_void_p))
    while (address := place[len(addresses)]) is not None:
        addresses.append(address)
    kept = tuple(each for each in addresses if not ctypes.string_at(each).startswith(variables))
    if kept not in _without:
        _without[kept] = (ctypes.c_void_p * (len(kept) + 1))(*kept)
    return kept
