"""Control which environment variables libpq sees.

libpq's environment variables apply to connections to external servers, but not to the bundled server.
"""

from __future__ import annotations

import ctypes
import functools
import os
import threading
from collections.abc import Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from psycopg import pq

from mesh_storage._util import platforms

_SET_BY_LIBRARY = ("PGDATESTYLE",)
"""Environment variables that would override the date style that the library relies on."""
_NOT_OVERRIDABLE = (*_SET_BY_LIBRARY, "PGTZ", "PGGEQO", "PGSERVICE")
"""The variables that libpq applies despite the connection parameters (PostgreSQL manual, "Environment Variables")."""
# These variables identify the user and locate executables, libraries, time zones, certificates and Kerberos tickets.
_NEEDED = (
    "PATH",
    "HOME",
    "USER",
    "LOGNAME",
    "LANG",
    "LANGUAGE",
    "TZ",
    "TZDIR",
    "TMPDIR",
    "ICU_DATA",
    "LOCPATH",
)
_NEEDED_ON_WINDOWS = ("SYSTEMROOT", "APPDATA", "USERPROFILE", "TEMP", "TMP")
NEEDED_KINDS = ("LC_", "LD_", "DYLD_", "SSL_CERT_", "OPENSSL_", "KRB5", "NSS_WRAPPER_")
# These parameters cannot be disabled with an empty string, so they get explicit values. For an empty string, libpq
# would either use that string as the value or read one of the user's files.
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
    """Return a default value for each libpq parameter, to override the parameter's environment variable.

    An explicit parameter overrides the corresponding environment variable. `service` is omitted because it has no value
    that means "no service". `password` is omitted because the bundled server never requests a password.
    """
    return {
        name: _NEUTRAL.get(name, (option.compiled or b"").decode())
        for option in pq.Conninfo.get_defaults()
        if option.envvar and (name := option.keyword.decode()) not in ("service", "password")
    }


def overrides_environment(arguments: Mapping[str, Any], *, besides: Collection[str] = ()) -> bool:
    """Return whether the connection arguments override all libpq environment variables.

    The connection arguments of the bundled server always override them.
    """
    return neutral_parameters().keys() <= {*arguments, *besides}


def for_programs() -> dict[str, str]:
    """Return the environment for PostgreSQL binaries, without application secrets or libpq variables."""
    needed = (*_NEEDED, *_NEEDED_ON_WINDOWS)
    return {name: value for name, value in os.environ.items() if name in needed or name.startswith(NEEDED_KINDS)}


def ignored_variables(arguments: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the environment variables that must be hidden from libpq when connecting with these arguments."""
    return _NOT_OVERRIDABLE if overrides_environment(arguments) else _SET_BY_LIBRARY


_mask_lock = threading.RLock()
# Take the lock before a fork. A child forked while environment variables are hidden would lose the variables, and could
# never acquire the lock.
platforms.register_at_fork(
    before=_mask_lock.acquire, after_in_parent=_mask_lock.release, after_in_child=_mask_lock.release
)
_filtered_environments: dict[tuple[int, ...], ctypes.Array[ctypes.c_void_p]] = {}
"""Filtered copies of the process environment, keyed by the memory addresses of their entries.

The copies are never freed, because other threads may still be reading them.
"""
_modified_environments: list[ctypes.Array[ctypes.c_void_p]] = []
"""Filtered copies of the process environment that were in use when a variable was set or removed.

The copies are never freed, because other threads may still be reading them.
"""


@contextmanager
def masked_env_vars(names: Sequence[str] = _NOT_OVERRIDABLE) -> Generator[None]:
    """Hide environment variables that no connection parameter can override, during a single libpq call."""
    present = [name for name in names if name in os.environ]
    if not present:
        yield
        return
    environ = platforms.environ_pointer()
    with _mask_lock, _unset_in_place(present) if environ is None else _switch_to_copy(environ, present):
        yield


@contextmanager
def _unset_in_place(names: Sequence[str]) -> Generator[None]:
    """Unset variables for C code only. This is safe if the C library locks its environment, as that of Windows does."""
    try:
        for name in names:
            os.unsetenv(name)
        yield
    finally:
        for name in names:
            os.putenv(name, os.environ[name])


@contextmanager
def _switch_to_copy(environ: ctypes.c_void_p, names: Sequence[str]) -> Generator[None]:
    """Point `environ` to a filtered copy (see environ(7)), because other threads may be reading the original."""
    original = environ.value
    kept = _filter_environment(environ, tuple(f"{name}=".encode() for name in names))
    filtered = _filtered_environments[kept]
    environ.value = ctypes.addressof(filtered)
    try:
        yield
    finally:
        if environ.value == ctypes.addressof(filtered) and (*filtered,) == (*kept, None):
            environ.value = original
        else:  # An environment variable was set or removed while the filtered environment was in use.
            _modified_environments.append(_filtered_environments.pop(kept, filtered))
            for name in names:
                os.putenv(name, os.environ[name])


def _filter_environment(environ: ctypes.c_void_p, variables: tuple[bytes, ...]) -> tuple[int, ...]:
    """Cache a copy of the environment without the given variables, and return the addresses of its entries."""
    addresses: list[int] = []
    entries = ctypes.cast(environ, ctypes.POINTER(ctypes.c_void_p))
    while (address := entries[len(addresses)]) is not None:
        addresses.append(address)
    kept = tuple(address for address in addresses if not ctypes.string_at(address).startswith(variables))
    if kept not in _filtered_environments:
        _filtered_environments[kept] = (ctypes.c_void_p * (len(kept) + 1))(*kept)
    return kept
