"""Fixtures for servers of several PostgreSQL versions, a backup of each, and copies of the source database."""

import functools
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from secrets import token_hex

import pytest

from mesh_storage._postgres.connect.target import Server
from mesh_storage.testing import Databases
from tests.backup.helpers import (
    Saved,
    alter_database,
    drop_subscriptions,
    log_in,
    query,
    save,
    server_of,
    system_server,
)
from tools.test_matrix import find


@pytest.fixture(scope="session")
def databases_of(mesh_storage_databases: Databases) -> Iterator[Callable[[str], Databases]]:
    """Yield a function that returns the databases of a PostgreSQL version, or skips if it is not installed."""
    with ExitStack() as stack:

        @functools.cache
        def give(version: str) -> Databases:
            if version == "18" and not os.environ.get("MESH_STORAGE_TEST_URL"):
                return mesh_storage_databases
            if (programs := find(version)) is None:
                pytest.skip(f"PostgreSQL {version} is not there")
            databases = Databases(stack.enter_context(system_server(programs, "-c listen_addresses=''")))
            stack.callback(databases.close)
            return databases

        yield give


@pytest.fixture(scope="session")
def saved_on(
    databases_of: Callable[[str], Databases], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[[str], Saved]]:
    """Yield a function that returns a backup taken on the given PostgreSQL version."""
    with ExitStack() as stack:

        @functools.cache
        def give(version: str) -> Saved:
            return stack.enter_context(save(databases_of(version), tmp_path_factory.mktemp("saved") / "backup"))

        yield give


@pytest.fixture(scope="session")
def saved(mesh_storage_databases: Databases, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Saved]:
    """Yield a shared backup, which tests must not modify."""
    with save(mesh_storage_databases, tmp_path_factory.mktemp("saved") / "backup") as made:
        yield made


@pytest.fixture
def backup_copy(saved: Saved, tmp_path: Path) -> Path:
    """Return a copy of the shared backup, which tests may corrupt."""
    return shutil.copytree(saved.path, tmp_path / "backup")


@pytest.fixture
def mesh_storage_url(saved: Saved) -> Iterator[str]:
    """Yield the URL of a copy of the source database, with rows added after the backup."""
    with saved.copies.fresh() as url:
        yield url


@pytest.fixture
def server(mesh_storage_url: str) -> Server:
    return server_of(mesh_storage_url)


@pytest.fixture
def bare(mesh_storage_databases: Databases) -> Iterator[Server]:
    """Yield a second database that does not have the schema."""
    with mesh_storage_databases.fresh(with_schema=False) as url:
        yield server_of(url)


@pytest.fixture
def roles(mesh_storage_databases):
    """Yield the names of two ordinary roles."""
    names = [f"Role {token_hex(4)}", f"owner_{token_hex(4)}"]
    with mesh_storage_databases.fresh(with_schema=False) as url:
        query(url, *(f"""CREATE ROLE "{name}" LOGIN PASSWORD 'hush'""" for name in names))
        yield names
        query(url, *(f'DROP ROLE "{name}"' for name in names))


@pytest.fixture
def role(roles):
    return roles[0]


@pytest.fixture
def owner(roles):
    return roles[1]


@pytest.fixture
def create(mesh_storage_databases, roles):  # noqa: ARG001 - the roles must outlive the databases
    """Yield a function that creates a database, which is dropped before the roles."""
    with ExitStack() as stack:

        def create_database(**options):
            url = stack.enter_context(mesh_storage_databases.fresh(**options))
            stack.callback(drop_subscriptions, url)
            return url

        yield create_database


@pytest.fixture
def hosted(create, owner):
    """Return the URL of an empty database as a provider hands it out: for its owner, who is not a superuser."""
    url = create(with_schema=False)
    alter_database(url, f"ALTER DATABASE {{}} OWNER TO {owner}")
    return log_in(url, owner)
