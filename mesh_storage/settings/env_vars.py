"""The variables that are settings, and those that only look like it: of the environment, and of `.env` files."""

from __future__ import annotations

import difflib
import logging
import os
import re
from collections.abc import Collection, Iterable, Sequence
from functools import cache
from pathlib import Path

from mesh_storage.settings import env_file

logger = logging.getLogger("mesh_storage")

_OF_TESTS = "TEST_"
"""Prefix, after ours, of the variables that configure `mesh_storage.testing`."""
_OF_KUBERNETES = re.compile(
    r"(\w+_)?(SERVICE_HOST=.*|SERVICE_PORT(_\w+)?=.*|PORT=(tcp|udp|sctp)://.*|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?=.*)",
    re.DOTALL,
)
"""What Kubernetes gives each pod if the name of a Service begins as ours do (its manual, "Discovering services")."""


def read(known: Collection[str], prefix: str, files: str | Path | Sequence[str | Path] | None) -> dict[str, str]:
    """Return the settings that the environment gives, and those that only a file gives; an empty one is none.

    Variables with the prefix that name no setting are ignored, with a warning.
    """
    variables: dict[str, str] = {}
    for file in [files] if isinstance(files, (str, Path)) else files or ():
        variables |= env_file.read(file, prefix)
    # Of a name in upper and lower case, the upper one counts.
    environment = sorted(os.environ.items(), reverse=True)
    variables |= {
        name.upper(): value for name, value in environment if value.strip() and name.upper().startswith(prefix)
    }
    ours = {
        name.removeprefix(prefix): value
        for name, value in variables.items()
        if value.strip() and not _OF_KUBERNETES.fullmatch(f"{name.removeprefix(prefix)}={value}")
    }
    others = sorted(name for name in ours if name.lower() not in known and not name.startswith(_OF_TESTS))
    if others:
        _warn(tuple(others), frozenset(known), prefix)
    return {name.lower(): value for name, value in ours.items() if name.lower() in known}


def misnamed_url(known: Collection[str], prefix: str) -> str | None:
    """Return the variable that has the URL of a server, although no setting has its name, if there is one."""
    for name, value in sorted(os.environ.items()):
        setting = name.upper().removeprefix(prefix).lower()
        if name.upper().startswith(prefix) and setting not in known and value.strip().startswith("postgres"):
            return name
    return None


def unknown(names: Iterable[str], known: Collection[str]) -> str | None:
    """Return what is said of arguments that are no settings, or None if all are."""
    wrong = sorted(name for name in names if name not in known and not name.startswith("_"))
    return f"invalid setting {_described(wrong, known)}" if wrong else None


@cache
def _warn(names: tuple[str, ...], known: frozenset[str], prefix: str) -> None:
    """Warn once, however often the settings are read."""
    described = _described(names, {name.upper() for name in known}, prefix)
    logger.warning("ignored variables: %s", described, extra={"event": "settings", "variables": list(names)})


def _described(names: Iterable[str], known: Collection[str], prefix: str = "") -> str:
    problems: list[str] = []
    for name in names:
        close = difflib.get_close_matches(name, known, n=1)
        proposal = f"; did you mean '{prefix}{close[0]}'?" if close else ""
        problems.append(f"'{prefix}{name}': no such setting{proposal}")
    return "; ".join(problems)
