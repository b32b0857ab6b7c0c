"""The service role that runs the repository tests, and the contract tests of the sync API."""

import os
from collections.abc import Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import psycopg
import sqlalchemy

from mesh_storage import schema

if TYPE_CHECKING:  # This is a pytest plugin. Importing it early would prevent assertion rewriting.
    from mesh_storage.testing import Databases

NAME = f"mesh_storage_test_service_{os.getpid()}"
PASSWORD = "hush"  # noqa: S105 - only for a temporary test role


class Service:
    """The service role, and the databases in which it has been granted privileges."""

    def __init__(self) -> None:
        self._grants: list[bytes] = []
        self._granted = set[str]()

    def url(self, url: str) -> str:
        """Grant the service role only the privileges it needs in a database, and return its URL for that database."""
        if not self._grants:  # The grants are the same in every database, and all roles may connect.
            statements = schema.grants(url, service=NAME)
            self._grants = [each.encode() for each in statements if "ON DATABASE" not in each]
        if url not in self._granted:
            with psycopg.connect(url, autocommit=True) as admin:
                for grant in self._grants:  # Citus accepts only one GRANT per query string.
                    admin.execute(grant)
            self._granted.add(url)
        return sqlalchemy.make_url(url).set(username=NAME, password=PASSWORD).render_as_string(hide_password=False)


@contextmanager
def service_role(databases: Databases) -> Generator[Service]:
    """Create the service role for the duration of the block."""
    with databases.fresh(with_schema=False) as url, psycopg.connect(url, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {NAME} LOGIN PASSWORD '{PASSWORD}'".encode())
        try:
            yield Service()
        finally:
            admin.execute(f"DROP ROLE {NAME}".encode())
