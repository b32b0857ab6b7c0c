"""Read settings from environment variables and `.env` files, and warn about unknown variables with the same prefix."""

from __future__ import annotations

import difflib
import logging
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain, product
from pathlib import Path

from mesh_storage.errors import ConfigurationError
from mesh_storage.settings import env_file

logger = logging.getLogger("mesh_storage")

Files = Sequence[str | Path | env_file.Pipe] | None
"""The `.env` files to read, or None for the environment."""
PREFIX = "MESH_STORAGE_"
_GO_NAMES = {"max_connections": "pool_size", "MAX_CONNECTIONS": "POOL_SIZE"}
_TEST_PREFIX = "TEST_"
"""The prefix, after `MESH_STORAGE_`, of the variables that configure `mesh_storage.testing`."""
_KUBERNETES_VARIABLE = re.compile(
    r"(\w+_)?(SERVICE_HOST=.*|SERVICE_PORT(_\w+)?=.*|PORT=(tcp|udp|sctp)://.*|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?=.*)",
    re.DOTALL,
)
"""Matches the variables that Kubernetes injects into each pod for a Service whose name matches the settings prefix.

See "Discovering services" in the Kubernetes manual.
"""
_SERVICE_ADDRESS = re.compile(r"(tcp|udp|sctp)://([\d.]+|\[[\da-f:]+\]):\d+")


def find_service_addresses(variables: Mapping[str, str | None]) -> set[str]:
    """Return the values, such as `tcp://10.0.0.1:80`, that Kubernetes may have set for the port of a Service."""
    return {
        value
        for name, value in variables.items()
        if value and _SERVICE_ADDRESS.fullmatch(value) and _KUBERNETES_VARIABLE.fullmatch(f"{name.upper()}={value}")
    }


def read(
    aliases: Mapping[str, Sequence[str]], prefix: str, files: Files, encoding: str | None = None
) -> dict[str, str]:
    """Return the values of the settings that are the keys of `aliases`."""
    if not aliases:  # An empty pattern would match every line.
        return {}
    # Later names take precedence.
    settings = {
        name.upper(): setting for setting, others in aliases.items() for name in (prefix + setting, *reversed(others))
    }
    given = _read_variables(rf"(?<!\w)(?:{'|'.join(map(re.escape, settings))})(?![\w.-])", prefix, files, encoding)
    return {setting: given[name] for name, setting in settings.items() if name in given}


def _read_variables(pattern: str, prefix: str, files: Files, encoding: str | None = None) -> dict[str, str]:
    """Return the variables whose names match, unless they are empty or come from Kubernetes."""
    # If a variable exists in both uppercase and lowercase, the uppercase variable wins.
    environment = sorted(os.environ.items(), reverse=True) if files is None else ()
    variables = {name.upper(): value for name, value in environment if value.strip()}
    for file in files or ():
        variables |= env_file.read(file, pattern, encoding)
    return {
        name: value
        for name, value in variables.items()
        if re.match(pattern, name) and value.strip()
        if not _KUBERNETES_VARIABLE.fullmatch(f"{name.removeprefix(prefix)}={value}")
    }


def warn_of_unknown(
    aliases: Mapping[str, Sequence[str]], own: Collection[str], prefix: str, files: Files, encoding: str | None
) -> None:
    """Warn about variables with the prefix, but name no setting. `own` are the fields that a subclass has added."""
    # In a file, an application's own prefix may also be that of variables which are no concern of the library.
    if prefix == PREFIX or (prefix and files is None):
        pattern = re.escape(prefix) + "".join(f"(?!{name.upper()})" for name in own)
        given = _read_variables(pattern, prefix, files, encoding).keys() - map(str.upper, chain(*aliases.values()))
        names = sorted(name.removeprefix(prefix) for name in given)
        if names := [name for name in names if _is_unknown(name, aliases)]:
            _warn(tuple(names), frozenset(aliases), prefix)


def misnamed_url(known: Collection[str], prefix: str, files: Files) -> str | None:
    """Return the name of a variable that has either prefix and a PostgreSQL URL, but is not a known setting."""
    for start, source in product((prefix, PREFIX), (None, files)):
        with suppress(ConfigurationError):
            for name, value in sorted(_read_variables(re.escape(start), start, source).items()):
                if _is_unknown(name.removeprefix(start), known) and value.strip().startswith("postgres"):
                    return name
    return None


def _is_unknown(name: str, known: Collection[str]) -> bool:
    return name.lower() not in known and not name.startswith(_TEST_PREFIX)


def unknown(names: Iterable[str], known: Collection[str]) -> str | None:
    """Return an error message for arguments that are not settings, or None if all arguments are valid."""
    wrong = sorted(name for name in names if name not in known and not name.startswith("_"))
    return f"invalid setting {_describe_problems(wrong, known)}" if wrong else None


@cache
def _warn(names: tuple[str, ...], known: frozenset[str], prefix: str) -> None:
    """Warn about unknown variables only once, even if the settings are read repeatedly."""
    described = _describe_problems(names, {name.upper() for name in known}, prefix)
    logger.warning("ignored variables: %s", described, extra={"event": "settings", "variables": list(names)})


def _describe_problems(names: Iterable[str], known: Collection[str], prefix: str = "") -> str:
    problems: list[str] = []
    for name in names:
        close = difflib.get_close_matches(_GO_NAMES.get(name, name), known, n=1)
        suggestion = f"; did you mean '{prefix}{close[0]}'?" if close else ""
        problems.append(f"'{prefix}{name}': no such setting{suggestion}")
    return "; ".join(problems)
