"""Read settings from environment variables and `.env` files, and warn about unknown variables with the same prefix."""

from __future__ import annotations

import difflib
import logging
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path

from mesh_storage.settings import env_file

logger = logging.getLogger("mesh_storage")

PREFIX = "MESH_STORAGE_"
_TEST_PREFIX = "TEST_"
"""The prefix, after `MESH_STORAGE_`, of the variables that configure `mesh_storage.testing`."""
_KUBERNETES_VARIABLE = re.compile(
    r"(\w+_)?(SERVICE_HOST=.*|SERVICE_PORT(_\w+)?=.*|PORT=(tcp|udp|sctp)://.*|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?=.*)",
    re.DOTALL,
)
"""Matches the variables that Kubernetes injects into each pod for a Service whose name matches the settings prefix.

See "Discovering services" in the Kubernetes manual.
"""


def read(
    aliases: Mapping[str, Sequence[str]], prefix: str, files: str | Path | Sequence[str | Path] | None
) -> dict[str, str]:
    """Return the settings from the environment variables and the `.env` files. `aliases` has a key for each setting.

    Environment variables take precedence over the files, and empty values are ignored. Variables that have the prefix
    but do not match a setting are ignored with a warning.
    """
    # Later names take precedence.
    settings = {
        name.upper(): setting for setting, others in aliases.items() for name in (prefix + setting, *reversed(others))
    }
    # An application's own prefix may also be that of variables which are no concern of the library.
    own_prefix = prefix if prefix == PREFIX else None
    variables: dict[str, str] = {}
    for file in [files] if isinstance(files, (str, Path)) else files or ():
        variables |= env_file.read(file, own_prefix, settings)
    # If a variable exists in both uppercase and lowercase, the uppercase variable wins.
    environment = {name.upper(): value for name, value in sorted(os.environ.items(), reverse=True) if value.strip()}
    values: dict[str, str] = {}
    unknown_names: set[str] = set()
    for source in (variables, environment):
        given = {
            name: value
            for name, value in source.items()
            if (name.startswith(prefix) or name in settings)
            and value.strip()
            and not _KUBERNETES_VARIABLE.fullmatch(f"{name.removeprefix(prefix)}={value}")
        }
        values |= {setting: given[name] for name, setting in settings.items() if name in given}
        unknown_names |= {name.removeprefix(prefix) for name in given.keys() - settings.keys()}
    if prefix and (names := sorted(name for name in unknown_names if _is_unknown(name, aliases))):
        _warn(tuple(names), frozenset(aliases), prefix)
    return values


def misnamed_url(known: Collection[str], prefix: str) -> str | None:
    """Find an environment variable that has the prefix and contains a PostgreSQL URL, but is not a known setting.

    Returns the variable's name, or None if there is none. With another prefix, the library's own URL also counts.
    """
    if prefix != PREFIX and os.environ.get(f"{PREFIX}URL", "").strip():
        return f"{PREFIX}URL"
    for name, value in sorted(os.environ.items()):
        setting = name.upper().removeprefix(prefix)
        if name.upper().startswith(prefix) and _is_unknown(setting, known) and value.strip().startswith("postgres"):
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
        close = difflib.get_close_matches(name, known, n=1)
        suggestion = f"; did you mean '{prefix}{close[0]}'?" if close else ""
        problems.append(f"'{prefix}{name}': no such setting{suggestion}")
    return "; ".join(problems)
