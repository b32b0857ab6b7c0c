"""The arguments of `psycopg.connect`, made of the settings and of what surrounds the process."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any

from psycopg import pq
from psycopg.conninfo import make_conninfo

from mesh_storage.errors import ConfigurationError
from mesh_storage.postgres.connect import libpq_env, session_settings
from mesh_storage.postgres.connect.url import SECRETS, SESSION_PARAMETERS, WHOLE_NUMBER, check, parse_url
from mesh_storage.settings import Settings
from mesh_storage.util.redaction import Secret

logger = logging.getLogger("mesh_storage")
_PER_HOST = ("host", "hostaddr", "port")
_OF_HOSTS = (*_PER_HOST, "target_session_attrs", "load_balance_hosts")
"""What a URL says of its hosts, which is not true of those of another."""
_NOWHERE = {"hostaddr": "", "target_session_attrs": "any"}
"""Keeps libpq from adding these from its environment or a service file, which mean the primary."""
_LIMITS = {
    "statement_timeout": "statement_timeout",
    "lock_timeout": "lock_timeout",
    "idle_in_transaction_session_timeout": "idle_in_transaction_timeout",
}
"""The server parameters that limit a session, with their settings."""
# Detect a vanished peer within about half a minute (PostgreSQL manual, 34.1.2).
_KEEPALIVES = {"keepalives_idle": 10, "keepalives_interval": 5, "keepalives_count": 3, "tcp_user_timeout": 30_000}


def connect_arguments(settings: Settings) -> dict[str, Any]:
    """Return the arguments of `psycopg.connect` for a server.

    The URL takes precedence over the separate fields, these over libpq's environment and service file, and these over
    the defaults of the fields.

    Raises:
        ConfigurationError: The URL cannot be parsed, or a setting is invalid; the message does not repeat the URL.
    """
    arguments = login(settings)
    return arguments | session_arguments(settings, arguments, _surroundings(arguments))


def replica_arguments(settings: Settings) -> tuple[list[dict[str, Any]], bool]:
    """Return the arguments of `psycopg.connect` for each replica, and whether they are to be tried in that order.

    What the URL of the replicas leaves out is that of the primary. Balancing is ours, since libpq does not report which
    hosts it skipped; the addresses of a name are libpq's.

    Raises:
        ConfigurationError: The URL cannot be parsed or names no host, or a pooler assigns a session per transaction.
    """
    if settings.replica_url is None:
        return [], False
    if settings.transaction_pooling:
        raise ConfigurationError(
            "invalid setting 'replica_url': it needs sessions of its own, which transaction_pooling rules out"
        )
    url = parse_url(settings.replica_url.get_secret_value(), "replica_url")
    if not (url.get("host") or url.get("hostaddr")):
        raise ConfigurationError("invalid setting 'replica_url': it must name a host, or several")
    primary = {name: value for name, value in login(settings).items() if name not in _OF_HOSTS}
    places = [_several(url, name) for name in _PER_HOST]
    number = max(map(len, places))
    if any(len(values) not in (1, number) for values in places):
        raise ConfigurationError("invalid setting 'replica_url': it names another number of hosts than of addresses")
    replicas: list[dict[str, Any]] = []
    for place in zip(*(values * number if len(values) == 1 else values for values in places), strict=True):
        address = {name: value for name, value in zip(_PER_HOST, place, strict=True) if value}
        arguments = primary | _NOWHERE | {name: value for name, value in url.items() if name not in _PER_HOST} | address
        arguments |= session_arguments(settings, arguments, _surroundings(arguments))
        replicas.append(arguments | {"options": session_settings.for_standby(arguments["options"])})
    return replicas, url.get("load_balance_hosts") == "disable"


def session_arguments(settings: Settings, url: Mapping[str, Any], surroundings: Mapping[str, str]) -> dict[str, Any]:
    """Return the session parameters for any server, given the parameters of the URL and those libpq adds.

    Raises:
        ConfigurationError: A setting is invalid.
    """
    arguments: dict[str, Any] = {"client_encoding": "UTF8"}
    seconds = max(2, math.ceil(settings.connect_timeout)) if settings.connect_timeout else 0
    for name, value in {"application_name": settings.application_name, "connect_timeout": seconds}.items():
        around = None if name in settings.model_fields_set else surroundings.get(name)
        arguments[name] = url.get(name, around or value)
    for name, keepalive in _KEEPALIVES.items():
        arguments[name] = url.get(name, surroundings.get(name, keepalive))
    check(arguments)
    timeout = str(arguments["connect_timeout"])
    if not WHOLE_NUMBER.fullmatch(timeout):
        raise ConfigurationError("invalid setting 'connect_timeout': it must be a whole number of seconds")
    arguments["connect_timeout"] = int(timeout)
    if not settings.transaction_pooling:
        return arguments | {"options": _options(settings, url.get("options"), surroundings.get("options", ""))}
    if url.get("options"):
        raise ConfigurationError(
            "invalid setting 'url': its options are set per session, which transaction_pooling rules out; "
            "set them for the role or database (ALTER ROLE ... SET), or connect directly"
        )
    if surroundings.get("options"):
        logger.warning(
            "PGOPTIONS, or the options of a service file, are ignored: they are set per session, which "
            "transaction_pooling rules out",
            extra={"event": "options"},
        )
    # Options and prepared statements belong to a session, and each transaction may get another one. An empty value also
    # overrides PGOPTIONS.
    return arguments | {"options": "", "prepare_threshold": None}


def local_parameters(settings: Settings) -> str:
    """Return the SET LOCAL statements that give each transaction the parameters of a dedicated session."""
    parameters = {
        **_limits(settings),
        **session_settings.DEFAULTS,
        **session_settings.REQUIRED,
        **session_settings.OF_TRANSACTIONS,
    }
    return "; ".join(f"SET LOCAL {name} = '{value}'" for name, value in parameters.items())


def _several(arguments: Mapping[str, Any], name: str) -> list[str]:
    return str(arguments.get(name) or "").split(",")


def login(settings: Settings) -> dict[str, Any]:
    """Return the parameters of the URL, and those of the separate fields that it leaves out."""
    arguments: dict[str, Any] = {} if settings.url is None else parse_url(settings.url.get_secret_value())
    for name in ("host", "port"):
        _fill(arguments, name, getattr(settings, name))
    fields = {
        "user": settings.user,
        "password": Secret(settings.password.get_secret_value()) if settings.password else None,
        "dbname": settings.database,
        "sslmode": settings.sslmode,
    }
    arguments = {name: value for name, value in fields.items() if value is not None} | arguments
    check(arguments)
    return arguments


def _fill(arguments: dict[str, Any], name: str, setting: object) -> None:
    """Fill in a setting that the URL omits, possibly for only some of several hosts or ports."""
    if setting is None:
        return
    of_url, ours = str(arguments.get(name) or "").split(","), str(setting).split(",")
    if of_url == [""]:
        arguments[name] = setting
    elif "" in of_url:
        if len(ours) == 1:
            ours *= len(of_url)
        if len(ours) != len(of_url):
            raise ConfigurationError(f"invalid setting '{name}': specify one value, or as many as the URL has")
        arguments[name] = ",".join(theirs or filled for theirs, filled in zip(of_url, ours, strict=True))


def _options(settings: Settings, of_url: str | None, around: str) -> str:
    """Concatenate options by increasing precedence: the server uses the last value of a parameter."""
    limits = _limits(settings)
    said = {name: value for name, value in limits.items() if _LIMITS[name] in settings.model_fields_set}
    ours = session_settings.as_options({**limits, **session_settings.DEFAULTS, **session_settings.OF_SESSIONS})
    if of_url is not None:
        around = ""
    parts = (ours, around, session_settings.as_options({**session_settings.REQUIRED, **said}), of_url)
    return session_settings.with_warnings(" ".join(filter(None, parts)))


def _limits(settings: Settings) -> dict[str, str]:
    """Return the server parameters that limit each session or transaction."""
    return {name: str(math.ceil(getattr(settings, setting) * 1000)) for name, setting in _LIMITS.items()}


def _surroundings(arguments: Mapping[str, Any]) -> dict[str, str]:
    """Return the parameters that libpq adds from its environment and its service file.

    libpq reveals them only for a connection, so this connects, in vain, to a socket that cannot exist.

    Raises:
        ConfigurationError: The service is not defined, or its file cannot be read.
    """
    nowhere = {**arguments, "host": os.devnull, "hostaddr": "", "port": "1", "password": "-"}
    bundled = libpq_env.overrides_environment(arguments, besides=SESSION_PARAMETERS)
    with libpq_env.masked_env_vars() if bundled else nullcontext():
        probe = pq.PGconn.connect_start(make_conninfo("", **nowhere).encode())
    options = {option.keyword.decode(): os.fsdecode(option.val) for option in probe.info if option.val}
    if "host" not in options:
        words = probe.error_message.decode(errors="replace").strip()
        raise ConfigurationError(f"invalid setting 'url', PGSERVICE or PGSERVICEFILE: {words}")
    return {name: value for name, value in options.items() if name not in SECRETS}
