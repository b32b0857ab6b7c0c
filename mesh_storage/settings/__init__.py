"""The `Settings` class, and how its values are read from the environment and from `.env` files."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal, get_args
from unicodedata import category

from pydantic import Field, SecretStr, ValidationError, ValidationInfo, field_validator
from pydantic_core import PydanticCustomError
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from mesh_storage.errors import ConfigurationError, InvalidInputError
from mesh_storage.settings import env_vars

Seconds = Annotated[float, Field(ge=0, le=86_400, allow_inf_nan=False)]
"""A time limit, in seconds: from 0 to a day."""
SslMode = Literal["disable", "allow", "prefer", "require", "verify-ca", "verify-full"]
"""The values of libpq's `sslmode`."""
SSL_MODES: tuple[SslMode, ...] = get_args(SslMode)

ENV_PREFIX = "MESH_STORAGE_"
_URL_IN = {"host": re.compile("://|[^,]@"), "database": re.compile("://")}
"""Matches part of a URL; a host that begins with "@" is an abstract Unix-domain socket."""
_PORT_IN = re.compile(r"(?:^|,)(?:[^/@:,][^:,]*|\[[^],]*\]):[0-9]*(?:,|$)")
"""Matches a host with its port; an address of IPv6 has more colons, and the path or name of a socket any."""
_LEFT = re.compile(r"\$\([A-Z_][A-Z0-9_]*\)")
"""Matches what Kubernetes leaves of a `$(NAME)` if no variable of that name is defined before it."""


class _Checked(BaseSettings):
    """Settings whose validation errors are raised as one `ConfigurationError` that names them.

    A base class, so that type checkers see in `Settings` the constructor generated from its fields.
    """

    def __init__(self, **values: Any) -> None:
        known = set(type(self).model_fields)
        problem = env_vars.unknown(values, known)
        if problem is None:
            prefix = values.get("_env_prefix", ENV_PREFIX).upper()
            files = values.pop("_env_file", type(self).model_config.get("env_file"))
            try:
                merged: dict[str, Any] = {**env_vars.read(known, prefix, files), **values}
                super().__init__(**merged, _env_file=None)
            except ConfigurationError as error:
                problem = str(error)
            except ValidationError as error:
                problem = "invalid setting " + "; ".join(
                    f"'{'.'.join(str(part) for part in detail['loc'][:1])}': {detail['msg']}"
                    for detail in error.errors(include_input=False, include_context=False, include_url=False)
                )
                problem += f" (environment variables have the prefix {prefix})"
        if problem is not None:
            # Raise outside the handler, and from a frame without the values: they contain passwords.
            values = merged = {}
            raise ConfigurationError(problem)


class Settings(_Checked):
    """The settings of a storage: from arguments, the environment (prefix `MESH_STORAGE_`) and a `.env` file.

    Arguments take precedence over the environment, which takes precedence over `.env`. The URL takes precedence over
    the separate fields, which fill in what it omits. Without a URL and a host, the bundled PostgreSQL is used.

    Raises:
        ConfigurationError: A setting is unknown or invalid; the message names the setting, never its value.
    """

    model_config = SettingsConfigDict(
        env_prefix=ENV_PREFIX,
        env_file=".env",
        extra="ignore",
        frozen=True,
        hide_input_in_errors=True,
        defer_build=True,
    )

    url: SecretStr | None = None
    """`postgresql://`, `postgres://` or `postgresql+psycopg://` (with multiple hosts and libpq parameters),
    `embedded:`, `embedded:PATH` or `memory:`."""
    host: str | None = None
    """Host name, address or socket directory; a comma-separated list for multiple hosts."""
    port: str | int | None = None
    """Port number; a comma-separated list of one port per host."""
    user: str | None = None
    """The role to log in as."""
    password: SecretStr | None = None
    """The password of that role; it shows in no log, error or representation."""
    database: str | None = None
    """The database to connect to."""
    sslmode: SslMode | None = None
    """TLS mode (PostgreSQL manual, 34.19); libpq's default is `prefer`."""
    application_name: str = "mesh_storage"
    """The name of the connections in `pg_stat_activity`."""
    pool_size: Annotated[int, Field(ge=1, le=10_000)] = 10
    """Maximum number of connections, and so of concurrent units of work."""
    pool_timeout: Seconds = 10.0
    """Seconds to wait for a pooled connection."""
    connect_timeout: Seconds = 5.0
    """Seconds to wait for a connection to a server; libpq rounds up to whole seconds, at least 2."""
    statement_timeout: Seconds = 30.0
    """Maximum duration of a statement in seconds; 0 for no limit."""
    lock_timeout: Seconds = 10.0
    """Seconds a statement waits for a lock; 0 for no limit. Migrations have limits of their own."""
    idle_in_transaction_timeout: Seconds = 60.0
    """Seconds a session may be idle in a transaction before the server terminates it and releases its locks; 0 for no
    limit."""
    transaction_pooling: bool = False
    """Whether a pooler assigns a session per transaction, as PgBouncer does in transaction mode; ignored with the
    bundled PostgreSQL, which has no pooler."""
    replica_url: SecretStr | None = None
    """`postgresql://` with the hosts of the replicas, for `begin(replica=True)`; what it leaves out is as in `url`,
    but for the ports."""
    replica_pool_size: Annotated[int, Field(ge=1, le=10_000)] = 10
    """Maximum number of connections to each replica."""
    replica_timeout: Annotated[Seconds, Field(gt=0)] = 1.0
    """Seconds to wait for a replica that is good enough, before the primary answers."""
    slow_unit_of_work: Seconds = 1.0
    """Threshold in seconds for logging slow units of work; 0 to disable."""

    @field_validator("*", mode="before")
    @classmethod
    def _without_surroundings(cls, value: object, info: ValidationInfo) -> object:
        """Remove what comes around a value by accident, such as the line break at the end of a secret's file."""
        text = value.get_secret_value() if isinstance(value, SecretStr) else value
        if not isinstance(text, str):
            return value
        # A password may begin or end with spaces.
        text = text.rstrip("\r\n") if info.field_name == "password" else text.strip()
        ends = [category(end) for end in text[:1] + text[-1:]]
        # Typographic quotes are in the categories Pi and Pf, a low one in Ps; invisible characters are in Cf.
        if "Cf" in ends or (ends and ends[0] in ("Ps", "Pi", "Pf") and ends[1] in ("Pi", "Pf")):
            raise PydanticCustomError("around", "typographic quotes or invisible characters are around it")
        # Docker's --env-file, unlike a shell, keeps quotes. A password may have them.
        if info.field_name != "password" and len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
            raise PydanticCustomError("quoted", "quotation marks are around it")
        if _LEFT.search(text):
            raise PydanticCustomError("left", "it has a $(NAME) that nothing has replaced; define that variable first")
        return text

    @field_validator("host", "database")
    @classmethod
    def _without_url(cls, value: str | None, info: ValidationInfo) -> str | None:
        """Refuse what may hold a password, which would show."""
        if value and _URL_IN[info.field_name or ""].search(value):
            raise PydanticCustomError("url", "it contains part of a URL, which is for the setting url")
        if value and info.field_name == "host" and _PORT_IN.search(value):
            raise PydanticCustomError("port", "it contains a port, which is for the setting port")
        return value

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        """Return the sources that are left, since the constructor has read the environment and `.env`."""
        del settings_cls, env_settings, dotenv_settings
        return init_settings, file_secret_settings


def settings_of(url: str | None, settings: Settings | None = None) -> Settings:
    """Return the settings given, or those of the environment, with a URL in the place of theirs where one is given.

    Raises:
        InvalidInputError: The URL is no str, or the settings are none.
        ConfigurationError: Both are given, or a setting is wrong.
    """
    if url is None:
        if settings is not None and not isinstance(settings, Settings):
            raise InvalidInputError(f"settings must be Settings, not {type(settings).__name__}", field="settings")
        return Settings() if settings is None else settings
    if settings is not None:
        raise ConfigurationError("pass either url or settings, not both")
    if not isinstance(url, str):
        raise InvalidInputError(f"url must be a str, not {type(url).__name__}", field="url")
    return Settings(url=SecretStr(url))
