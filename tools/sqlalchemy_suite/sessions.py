"""Replace the Sessions that SQLAlchemy's tests create, and record their flushes.

Every Session that is bound to the tests' engine, or to one of its connections, is replaced. A unit of work has its own
connection, so the work of such a connection is committed first, and its later statements go through the Session. The
plain Session gets the same treatment, so that only the library can cause a difference.
"""

import sys
from abc import ABC, abstractmethod
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any

import psycopg
import pytest
from psycopg.pq.abc import PGconn
from sqlalchemy import Engine
from sqlalchemy.orm import Session

from tools.sqlalchemy_suite.records import Flush, Record
from tools.sqlalchemy_suite.snapshots import describe_objects, describe_rows

_MAX_FLUSHES = 30
_UNSUPPORTED_OPTIONS = {"binds", "twophase", "autobegin", "close_resets_only", "join_transaction_mode", "autocommit"}
"""These options cannot apply to a unit of work, so a Session that has one is left as it is."""

patch = pytest.MonkeyPatch().setattr
"""Replace an attribute for the rest of the process. Unlike an assignment, this fails if the attribute was renamed."""


class SessionReplacer(ABC):
    """Gives the tests of a process one kind of Session, and ends those Sessions after each test."""

    def __init__(self, engine: Engine, admin: psycopg.Connection[Any], *, commits: bool) -> None:
        self._engine = engine
        self._admin = admin
        self._commits = commits
        self._sessions: list[Session] = []
        self._cleanup = ExitStack()
        self._record = Record()
        self._shares_rows = False
        self._is_inserting_fixtures = False

    def install(self) -> None:
        """Replace the Sessions that are created from now on."""
        self._record_flushes()
        session_class = self._replace_sessions()
        if self._commits:
            self._commit_flushes(session_class)

    def begin_test(self, record: Record, *, shares_rows: bool) -> None:
        """Start to fill a test's record. If `shares_rows` is true, its class does not delete the rows after it."""
        self._record = record
        self._shares_rows = shares_rows

    def insert_fixtures(self, insert: Any, test: Any) -> None:
        """Call a function that inserts a test's rows, and commit them, as the connection that it was given would."""
        self._is_inserting_fixtures = True
        try:
            insert(test)
            for session in self._sessions:
                session.commit()
        finally:
            self._is_inserting_fixtures = False
            self.end_sessions()

    def end_sessions(self) -> None:
        """End the replaced Sessions, whose locks would keep the tests from deleting their rows and tables."""
        try:
            self._cleanup.close()
        finally:
            self._sessions.clear()

    @abstractmethod
    def _replace_sessions(self) -> type[Session]:
        """Intercept the creation of Sessions, and return the class of their replacements."""

    @abstractmethod
    def _find_connection(self, session: Any) -> PGconn | None:
        """Return the connection of a Session's transaction, if it has one."""

    def _can_replace(self, bind: Any, options: dict[str, Any]) -> bool:
        if getattr(bind, "engine", None) is not self._engine or not _UNSUPPORTED_OPTIONS.isdisjoint(options):
            return False
        if bind is self._engine:
            return True
        if bind.closed or bind.get_execution_options():
            return False
        # A test may rely on the rollback of its connection if its class does not delete the rows.
        return self._is_inserting_fixtures or not self._shares_rows

    def _adopt(self, session: Session, bind: Any) -> None:
        self._sessions.append(session)
        self._record.sessions += 1
        if bind is not self._engine:
            bind.connection.commit()
            for name in ("execute", "scalar", "scalars", "exec_driver_sql"):
                setattr(bind, name, partial(_call_connection, session, name))
                self._cleanup.callback(vars(bind).pop, name, None)

    def _record_flushes(self) -> None:
        flush = Session.flush

        @wraps(flush)
        def flush_and_record(session: Any, *arguments: Any, **options: Any) -> None:
            has_changes = session in self._sessions and not session._flushing and not session._is_clean()
            flush(session, *arguments, **options)
            if has_changes and len(self._record.flushes) < _MAX_FLUSHES:
                rows = describe_rows(self._find_connection(session) or self._admin.pgconn)
                self._record.flushes.append(Flush(rows, describe_objects(session)))

        patch(Session, "flush", flush_and_record)

    def _commit_flushes(self, session_class: type[Session]) -> None:
        flush = session_class.flush

        @wraps(flush)
        def flush_and_commit(session: Session, *arguments: Any, **options: Any) -> None:
            flush(session, *arguments, **options)
            # Queries and commits flush too, and a flush of selected objects must leave the others pending.
            caller = sys._getframe(1).f_globals["__name__"]
            if not caller.startswith("test.") or arguments or options:
                return
            if session in self._sessions and not self._shares_rows and not session.in_nested_transaction():
                session.commit()

        patch(session_class, "flush", flush_and_commit)


class PlainSessionReplacer(SessionReplacer):
    """Gives the tests a `Session(expire_on_commit=False)`, whose objects stay readable as in a unit of work."""

    def _replace_sessions(self) -> type[Session]:
        initialize = Session.__init__

        @wraps(initialize)
        def initialize_replacement(session: Session, bind: Any = None, **options: Any) -> None:
            if not self._can_replace(bind, options):
                initialize(session, bind, **options)
                return
            options["expire_on_commit"] = False
            initialize(session, self._engine, **options)
            self._adopt(session, bind)
            self._cleanup.callback(Session.close, session)

        patch(Session, "__init__", initialize_replacement)
        return Session

    def _find_connection(self, session: Any) -> PGconn | None:
        transaction = session.get_transaction()
        if transaction is None or not transaction._connections:
            return None
        connection, *_ = next(reversed(transaction._connections.values()))
        pgconn: PGconn = connection.connection.dbapi_connection.pgconn
        return pgconn


def _call_connection(session: Session, name: str, *arguments: Any, **options: Any) -> Any:
    return getattr(session.connection(), name)(*arguments, **options)
