"""The way back to an earlier schema, unless rows would be lost by it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

import psycopg

from mesh_storage.errors import ConflictError, InvalidInputError
from mesh_storage.postgres.connect.target import Server
from mesh_storage.schema import deploy, table_lookup
from mesh_storage.schema.migrations import compatibility
from mesh_storage.schema.sql_helpers import Driver, translated, value
from mesh_storage.sync.bootstrap import opened, require_session
from mesh_storage.sync.postgres import engine
from mesh_storage.util.redaction import as_secret

BASE = "base"
"""Before the first revision."""


def downgrade(revision: str, url: str | None = None, *, discard: bool = False) -> None:
    """Bring the schema of a database back to an earlier revision, such as the head of the release before.

    Every row stays that the earlier schema can hold. Whether there is anything else is asked first. Without a URL, the
    settings come from the environment. Call it from the release that has upgraded the database, when no process of that
    release uses it any more. The timeouts are those of an upgrade.

    Args:
        revision: The revision, or `base` for none, which drops the tables unless the earlier Go service made them.
        url: The URL of the database.
        discard: Whether what the earlier schema cannot hold may be lost.

    Raises:
        ConflictError: The earlier schema cannot hold everything, and `discard` was not given; the message lists what,
            and nothing was changed.
        ConfigurationError: The URL or another setting is invalid, including `transaction_pooling`.
        InvalidInputError: There is no such revision, or it is later than that of the database.
        SchemaMismatchError: There is no schema, or a newer one than this code knows.
        StorageTimeoutError: A lock could not be acquired, or another process takes too long to migrate.
        UnavailableError: The database cannot be reached.
    """
    url = as_secret(url)
    with opened(url) as server:
        downgrade_server(revision, server, discard=discard)


def downgrade_server(revision: str, server: Server, *, discard: bool) -> str:
    """Bring back the schema on a server that is already open, and return the revision that it was at."""
    require_session(server)
    known = deploy.revisions()
    if revision not in (BASE, *known):
        raise InvalidInputError(f"there is no revision {revision!r}, only {', '.join(known)}, {BASE}", field="revision")
    with translated(), engine.connect(server.connect) as connection:
        current = table_lookup.locate(connection).revision
        if current not in known:
            deploy.check(current)
        assert current is not None, "no schema does not fit"
        if revision != BASE and revision > current:
            raise InvalidInputError(f"the database is at revision {current}, before {revision}", field="revision")
        reverted = known[0 if revision == BASE else known.index(revision) + 1 : known.index(current) + 1]
        lost = [] if discard else [*_lost(connection, reverted)]
    if lost:
        raise ConflictError(
            f"the schema of revision {revision} cannot hold {', '.join(lost)}; nothing was changed. Remove that, or "
            "let it be lost: mesh-storage downgrade --discard, or discard=True"
        )
    deploy.run("downgrade", server, revision)
    return current


def _lost(connection: Driver, reverted: Sequence[str]) -> Iterator[str]:
    """Yield what a database has that it has not without these revisions, with the number of each."""
    for revision in reversed(reverted):
        for name, query in compatibility.lost_by_downgrade(revision).items():
            # A downgrade may have been interrupted after it had dropped that.
            with suppress(psycopg.errors.UndefinedTable, psycopg.errors.UndefinedColumn):
                if number := value(connection, query):
                    yield f"{name} ({number:,})"
