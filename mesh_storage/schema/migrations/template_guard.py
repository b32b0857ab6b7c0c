"""Keep migrations away from other databases while the template of the test databases is prepared."""

from __future__ import annotations

import os
import sys
from collections.abc import Generator
from contextlib import contextmanager

from sqlalchemy import Connection, Engine, event

from mesh_storage._postgres.connect.url import parse_url
from mesh_storage._redaction import as_secret
from mesh_storage.errors import ConfigurationError

_VARIABLE = "MESH_STORAGE_TEST_TEMPLATE_URL"
"""An environment variable also reaches an `alembic` command that runs in a subprocess."""


@contextmanager
def preparing_template(url: str) -> Generator[None]:
    """Restrict migrations to this database during the block."""
    outer = os.environ.get(_VARIABLE)
    os.environ[_VARIABLE] = url
    if outer is None:
        event.listen(Engine, "engine_connect", _check_plain_environment)
    try:
        yield
    finally:
        if outer is None:
            event.remove(Engine, "engine_connect", _check_plain_environment)
        del os.environ[_VARIABLE]
        os.environ.update({_VARIABLE: outer} if outer else {})


def _check_plain_environment(connection: Connection) -> None:
    """Check the connections of an `env.py` without `run_migrations`. The library's engines have no URL."""
    is_migrating = hasattr(sys.modules.get("alembic.context"), "config")
    if is_migrating and connection.dialect.name == "postgresql" and (database := connection.engine.url.database):
        check_allowed_database(database)


def get_template_url() -> str | None:
    """Return the URL of the template that is being prepared, if any."""
    return as_secret(os.environ.get(_VARIABLE))


def is_allowed_database(database: object) -> bool:
    """Return whether the database with this name may be migrated now. A template's name is random, and so unique."""
    url = get_template_url()
    return url is None or parse_url(url)["dbname"] == database


def check_allowed_database(database: object) -> None:
    """Raise `ConfigurationError` unless the database with this name may be migrated now.

    An application's `env.py` usually names its real database, whatever URL a test has put into Alembic's configuration.
    """
    if not is_allowed_database(database):
        raise ConfigurationError(
            f"refusing to migrate the database {database!r} while a test database is prepared; use the URL that is "
            "passed to your prepare function, and do not let env.py replace it"
        )
