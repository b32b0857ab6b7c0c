"""Find the variables and the lines of `.env` files that `Settings` would ignore or misread.

pydantic-settings reads the values. Without these checks, a mistake could silently select another server.
"""

import difflib
import logging
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from io import StringIO
from pathlib import Path
from typing import Any

from dotenv import dotenv_values
from pydantic import AliasChoices
from pydantic.fields import FieldInfo
from pydantic_settings import BaseSettings

from mesh_storage._adapters.dotenv import Binding, parse_stream
from mesh_storage.errors import ConfigurationError

logger = logging.getLogger("mesh_storage")

PREFIX = "MESH_STORAGE_"
_OTHER_NAMES = {
    **dict.fromkeys(("DATABASE_URL", "DB_URL", "DSN", "URI"), "URL"),
    **dict.fromkeys(("DATABASE_NAME", "DB", "DBNAME", "DB_NAME"), "DATABASE"),
    **dict.fromkeys(("DB_HOST", "HOSTNAME"), "HOST"),
    **dict.fromkeys(("DB_USER", "USERNAME"), "USER"),
    **dict.fromkeys(("SSL", "TLS_MODE"), "SSLMODE"),
    "DB_PORT": "PORT",
    "PASS": "PASSWORD",
    "MAX_CONNECTIONS": "POOL_SIZE",
    "max_connections": "pool_size",
}
"""The names that other programs use for our settings."""
_SERVICE_ADDRESS = re.compile(r"\w+_PORT=(tcp|udp|sctp)://\S+:\d+")
_KUBERNETES_VARIABLE = re.compile(
    r"\w+_(SERVICE_HOST=.*|SERVICE_PORT(_\w+)?=.*|PORT=(tcp|udp|sctp)://.*|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?=.*)",
    re.DOTALL,
)
"""Matches the variables that Kubernetes sets for each Service ("Discovering services" in its manual)."""
_REFERENCE = re.compile(r"\$\{([^}:]*)(:-[^}]*)?\}")
"""Matches `${NAME}` and `${NAME:-default}`, as python-dotenv does."""
_SHELL_SYNTAX = re.compile(r"\\\$|\$\([^)]*\)|\$\{[^}:]*:[^}-]|\$\{[^}]*\$\{|\$([A-Za-z_]\w*)")
"""Matches escaped dollar signs, command substitution, other forms of `${...}`, and `$NAME` without braces."""
_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


def is_unset(name: str, value: str | None) -> bool:
    """Return whether a variable is blank, or comes from a Kubernetes Service that is named like the prefix."""
    return value is None or not value.strip() or bool(_KUBERNETES_VARIABLE.fullmatch(f"{name.upper()}={value}"))


def is_service_address(name: str, value: str | None) -> bool:
    """Return whether a variable that is named like a port has the address of a Kubernetes Service instead."""
    return bool(_SERVICE_ADDRESS.fullmatch(f"{name.upper()}={value}"))


class Variables:
    """The environment and the `.env` files of one class of settings. `arguments` are those of its constructor."""

    def __init__(self, model: type[BaseSettings], arguments: Mapping[str, Any]) -> None:
        options = {name[1:]: value for name, value in arguments.items() if name.startswith("_")}
        self._model = model
        self._config: dict[str, Any] = {**model.model_config, **options}
        self.prefix: str = self._config["env_prefix"].upper()
        # Only pydantic-settings may read a pipe, because a second read would find it empty.
        self._files = [path for path in _list_paths(self._config["env_file"]) if not _is_pipe(path)]
        self._aliases = {name: _list_aliases(field) for name, field in model.model_fields.items()}

    def check(self, arguments: Iterable[str], library: Collection[str]) -> None:
        """Raise `ConfigurationError` for a likely mistake, and warn about other unknown variables."""
        known = {*self._aliases}.union(*self._aliases.values())
        if wrong := sorted(name for name in arguments if name not in known and not name.startswith("_")):
            raise ConfigurationError(f"invalid setting {_describe_problems(wrong, known)}")
        if not self.prefix and any(len(base.__bases__) > 1 for base in self._model.__mro__):
            raise ConfigurationError(
                f"{self._model.__name__} has several base classes and no env_prefix, so it would read variables such "
                "as HOST and USER; give it an env_prefix"
            )
        names = "|".join(map(re.escape, self._list_names(library)))
        pattern = re.compile(rf"(?<!\w)(?:{names})(?![\w.-])", re.IGNORECASE)
        for path in self._files:
            if problem := _find_problem(path, self._config["env_file_encoding"], pattern):
                raise ConfigurationError(f"invalid setting '{path.name}': {problem}")
        if self.prefix:
            self._check_unknown(known, library)

    def _check_unknown(self, known: set[str], library: Collection[str]) -> None:
        own = tuple(self._list_names(self._aliases.keys() - library))  # A nested field has longer names.

        def list_unknown(variables: Iterable[str]) -> list[str]:
            unknown = (name for name in variables if self._is_unknown(name) and not name.startswith(own))
            return sorted(name.removeprefix(self.prefix) for name in unknown)

        def reject(unknown: list[str], source: str) -> None:
            if unknown:
                problems = _describe_problems(unknown, {name.upper() for name in known}, self.prefix)
                raise ConfigurationError(f"invalid setting {problems} (correct or remove it in {source})")

        def list_near_misses(variables: Iterable[str]) -> list[str]:
            return [name for name in list_unknown(variables) if self._is_near_miss(name, library)]

        list_mistakes = list_unknown if self.prefix == PREFIX else list_near_misses
        for path in self._files:
            reject(list_mistakes(self._read_file(path)), path.name)
        environment = _list_set_names(os.environ)
        reject(list_near_misses(environment), "the environment")
        reject(list_near_misses(self._list_secrets()), "the secrets directory")
        if unknown := list_unknown(environment):
            _warn(tuple(unknown), frozenset(known), self.prefix)

    def list_before_url(self, arguments: Collection[str], fields: Iterable[str]) -> list[str]:
        """Return the fields that come from a source with a higher precedence than that of the URL."""
        sources = [_list_set_names(os.environ), *map(self._read_file, reversed(self._files)), self._list_secrets()]

        def rank(field: str) -> int:
            if any(name in arguments for name in (field, *self._aliases[field])):
                return -1
            names = self._list_names([field])
            return next((place for place, source in enumerate(sources) if source.intersection(names)), len(sources))

        return [field for field in fields if rank(field) < rank("url")]

    def check_unread(self, fields: Iterable[str]) -> None:
        """Raise if one of these unset fields has a variable with the library's prefix, which this class ignores."""
        in_files = map(self._read_file, self._files or [Path(".env")])
        given = _list_set_names(os.environ).union(self._list_secrets(), *in_files)
        for name in fields:
            if f"{PREFIX}{name.upper()}" in given:
                raise ConfigurationError(
                    f"{PREFIX}{name.upper()} is set, but {self._model.__name__} does not read it; set "
                    f"{self.prefix}{name.upper()}, and check the env_file and the sources of that class"
                )

    def _list_names(self, fields: Iterable[str]) -> list[str]:
        return [name.upper() for field in fields for name in (self.prefix + field, *self._aliases[field])]

    def _is_unknown(self, name: str) -> bool:
        is_known = name.removeprefix(self.prefix).lower() in self._aliases or name in self._list_names(self._aliases)
        return name.startswith(self.prefix) and not is_known and not name.startswith(f"{self.prefix}TEST_")

    def _is_near_miss(self, name: str, library: Collection[str]) -> bool:
        """Return whether an unknown name, without the prefix, was probably meant as one of the library's settings."""
        settings = [setting.upper() for setting in library]
        if self.prefix != PREFIX:  # The application may have other variables with its prefix, such as APP_HOSTS.
            long_names = [setting for setting in settings if len(setting) > len("host")]
            return bool(difflib.get_close_matches(name, long_names, cutoff=0.9))
        is_transposed = any(sorted(name) == sorted(setting) for setting in settings)
        return is_transposed or name in _OTHER_NAMES or bool(difflib.get_close_matches(name, settings, cutoff=0.8))

    def _list_secrets(self) -> set[str]:
        return {file.name.upper() for path in _list_paths(self._config["secrets_dir"]) for file in path.glob("*")}

    def _read_file(self, path: Path) -> set[str]:
        with suppress(OSError, UnicodeError):  # `check` reports these errors for the files that the class reads.
            if path.is_file():
                return _list_set_names(dotenv_values(path, encoding=self._config["env_file_encoding"]))
        return set()


def _list_set_names(variables: Mapping[str, str | None]) -> set[str]:
    return {name.upper() for name, value in variables.items() if not is_unset(name, value)}


def _list_paths(given: str | Path | Sequence[str | Path] | None) -> list[Path]:
    return [Path(path).expanduser() for path in ([given] if isinstance(given, (str, Path)) else given or ())]


def _is_pipe(path: Path) -> bool:
    with suppress(OSError):  # `_find_problem` reports this error.
        return path.is_fifo()
    return False


def _list_aliases(field: FieldInfo) -> list[str]:
    alias = field.validation_alias
    return [name for name in (alias.choices if isinstance(alias, AliasChoices) else [alias]) if isinstance(name, str)]


@cache
def _warn(names: tuple[str, ...], known: frozenset[str], prefix: str) -> None:
    """Warn about unknown variables only once, even if the settings are read repeatedly."""
    described = _describe_problems(names, {name.upper() for name in known}, prefix)
    logger.warning("ignored variables: %s", described, extra={"event": "settings", "variables": list(names)})


def _describe_problems(names: Iterable[str], known: Collection[str], prefix: str = "") -> str:
    problems: list[str] = []
    for name in names:
        close = difflib.get_close_matches(_OTHER_NAMES.get(name, name), known, n=1)
        suggestion = f"; did you mean '{prefix}{close[0]}'?" if close else ""
        problems.append(f"'{prefix}{name}': no such setting{suggestion}")
    return "; ".join(problems)


def _find_problem(path: Path, encoding: str | None, names: re.Pattern[str]) -> str | None:
    """Describe the first likely mistake in the lines that mention one of these variables."""
    try:
        text = path.read_text(encoding or "utf-8")
    except FileNotFoundError, NotADirectoryError, IsADirectoryError:
        return None
    except OSError as error:
        return f"cannot read the file: {error.strerror}; fix its permissions, or change directory"
    except UnicodeError:
        text = "\0"
    if "\0" in text:  # UTF-16 without a byte order mark is valid UTF-8.
        return "it is not valid UTF-8; save it as UTF-8"
    earlier: list[Binding] = []
    for binding in parse_stream(StringIO(text)):
        source = binding.original.string
        if (mention := names.search(source)) and (problem := _check_binding(binding, names, earlier)):
            number = (_join(earlier) + source[: mention.start()]).count("\n") + 1
            return f"line {number} {problem}"
        earlier.append(binding)
    return None


def _join(bindings: Iterable[Binding]) -> str:
    return "".join(binding.original.string for binding in bindings)


def _find_quote(binding: Binding) -> str:
    """Return the quotation mark around a value, or an empty string."""
    first = binding.original.string.partition("=")[2].lstrip()[:1]
    return first if first in ("'", '"') else ""


def _check_binding(binding: Binding, names: re.Pattern[str], earlier: Sequence[Binding]) -> str | None:
    if binding.key is None or not re.fullmatch(r"[\w.-]+", binding.key, re.ASCII):
        return "is not NAME=VALUE, or follows an unclosed quote" if binding.error or binding.key else None
    if not names.fullmatch(binding.key):
        is_swallowed = re.search(rf"\n\W*(export )?{names.pattern}", binding.value or "", re.IGNORECASE)
        return "is inside the quotes of an earlier line; close them" if is_swallowed else None
    if binding.value is None:  # python-dotenv would discard an earlier value, which a shell keeps.
        return None if binding.key in os.environ else "is not NAME=VALUE: it gives no value"
    if not _find_quote(binding) and re.search(rf"\s{names.pattern}", binding.value, re.IGNORECASE):
        return "mentions two settings; put each setting on a separate line"
    return _check_value(binding, earlier)


def _check_value(binding: Binding, earlier: Sequence[Binding]) -> str | None:
    value = binding.value or ""
    is_literal = _find_quote(binding) == "'"
    if _CONTROL.search(value):
        return "has a control character or a backslash escape for one; put the value in single quotes"
    if is_literal and _REFERENCE.search(value):
        return "has a ${...}, which python-dotenv expands despite the quotes; set this variable in the environment"
    return _check_references(value, earlier) if not is_literal and "$" in value else None


def _check_references(value: str, earlier: Sequence[Binding]) -> str | None:
    known = {**os.environ, **dotenv_values(stream=StringIO(_join(earlier)))}
    if any(not match[1] or known.get(match[1]) for match in _SHELL_SYNTAX.finditer(value)):
        return "has a dollar sign in a form that only a shell can expand; write ${NAME}, or use single quotes"
    places = {binding.key: place for place, binding in enumerate(earlier)}
    for name, default in _REFERENCE.findall(value):
        if not known.get(name) and (name in known or not default):
            return "has a ${...} that names no variable, or an empty one; set that variable"
        if name in places and (problem := _check_value(earlier[places[name]], earlier[: places[name]])):
            return f"refers to {name}, which {problem}"
    return None
