"""The token that a transaction stores with its writes, so that the server can tell whether a COMMIT has succeeded."""

from __future__ import annotations

import os
import time

from mesh_storage._postgres.statement import Row, Statement
from mesh_storage._util.clock import now
from mesh_storage.errors import MeshStorageError

RETENTION_S = 600.0
"""How long a token is kept beyond the time for its retries. This allows for slow connections and drifting clocks."""
_COMMITS_PER_PRUNING = 64
# In the commit's own transaction, the deletion would cause serialization failures and wait for the disk.
_PRUNE = b"""; SET TRANSACTION ISOLATION LEVEL read committed; SET LOCAL synchronous_commit = off;
    SELECT %b.mesh_prune_commits(1000)"""


class CommitToken:
    """The token of one COMMIT. The client chooses all of it, because it may never hear from the server.

    `pg_xact_status` cannot tell, because another transaction may get the same id after a crash or a failover. The table
    and its functions are in alembic/sql/0040.sql.
    """

    def __init__(self, namespace: str, clock_offset: float, retry_s: float) -> None:
        # The application's work may have changed the `search_path`.
        self._namespace = namespace.encode()
        self._id = os.urandom(16)
        self._lifetime_s = retry_s + RETENTION_S
        self._key = b"%.3f, '%b'" % (time.time() + clock_offset + self._lifetime_s, self._id.hex().encode())
        self._created_at = now()

    def add_to(self, commit: bytes, *, has_written: bool) -> bytes:
        """Return SQL that stores the token if the transaction has written, commits, and sometimes prunes the table."""
        flag = b"true" if has_written else b"false"
        sql = b"SELECT %b.mesh_record_commit(%b, %b); %b" % (self._namespace, self._key, flag, commit)
        # Chance decides, so that processes that commit only once do their share.
        return sql if self._id[0] % _COMMITS_PER_PRUNING else sql + _PRUNE % self._namespace

    def build_question(self) -> Statement:
        """Return the statement that settles the outcome. Afterwards, a COMMIT that is still on its way fails."""
        call = b"%b.mesh_settle_commit(%b)" % (self._namespace, self._key)
        question = Statement("SELECT * FROM " + call.decode().replace(":", r"\:"))  # noqa: S608 - a quoted name
        question.writes = True
        question.is_reused = False
        return question

    def has_expired(self) -> bool:
        return now() - self._created_at > self._lifetime_s

    def read_answer(self, answer: Row) -> bool:
        """Return whether the commit was stored. Raise if a pruning or a restore may have removed its token."""
        is_stored, has_expired, complete_for_s = answer
        if not is_stored and has_expired:
            raise MeshStorageError("its token has expired by the server's clock")
        if not is_stored and (complete_for_s or 0.0) <= now() - self._created_at:
            raise MeshStorageError("a restore, a repair or a migration has removed the tokens since then")
        return bool(is_stored)
