"""Give SQLAlchemy's tests the Session of a unit of work. The process with plain Sessions does not import this."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import psycopg
from psycopg.pq.abc import PGconn
from pydantic import SecretStr
from sqlalchemy import Engine, orm
from sqlalchemy.orm import Session, UOWTransaction, mapperlib

from mesh_storage import MeshStorage, Node, Settings, UnitOfWork
from mesh_storage._mapping import model_info
from mesh_storage.sync._session.flusher import Flusher
from mesh_storage.sync._session.session import JoinedSession
from tools.sqlalchemy_suite.database import LOCK_TIMEOUT_S
from tools.sqlalchemy_suite.sessions import SessionReplacer, patch

_POOL_SIZE = 40
"""Each Session of a test keeps its connection until the test ends."""


class LibrarySessionReplacer(SessionReplacer):
    """Opens a unit of work for each Session that a test creates, and ends its block after the test."""

    def __init__(self, engine: Engine, admin: psycopg.Connection[Any], url: str, *, commits: bool) -> None:
        super().__init__(engine, admin, commits=commits)
        self._url = url
        self._units: dict[Session, UnitOfWork] = {}

    def _replace_sessions(self) -> type[Session]:
        patch(model_info, "check_declared", lambda _table: None)  # The tests have their own table `nodes`.
        storage = self._open_storage(None)
        with storage.unit_of_work() as uow:
            uow.session.connection()  # This makes the library add its listeners, which must be known below.
        _protect_mappers()
        _protect_listeners()
        self._intercept_creation(storage)
        self._roll_back_on_close()
        self._count_flushes()
        return JoinedSession

    def _find_connection(self, session: Any) -> PGconn | None:
        if session._joined.is_waiting:
            return None
        pgconn: PGconn = session._joined.connection.pgconn
        return pgconn

    def _open_storage(self, session_class: orm.sessionmaker[Any] | None) -> MeshStorage:
        settings = Settings(
            url=SecretStr(self._url),
            pool_size=_POOL_SIZE,
            lock_timeout=LOCK_TIMEOUT_S,
            slow_unit_of_work=0,
            notify=False,
        )
        return MeshStorage.open(settings=settings, session_class=session_class)

    def _intercept_creation(self, storage: MeshStorage) -> None:
        initialize = JoinedSession.__init__

        def create(cls: type[Session], bind: Any = None, *_: Any, **options: Any) -> Session:
            if issubclass(cls, JoinedSession) or not self._can_replace(bind, options):
                return object.__new__(cls)
            session = self._open_session(storage, cls, options)
            self._adopt(session, bind)
            return session

        def initialize_once(session: JoinedSession, *arguments: Any, **options: Any) -> None:
            # Python calls `__init__` with the test's arguments on whatever `create` has returned.
            if "_joined" not in vars(session):
                initialize(session, *arguments, **options)

        patch(Session, "__new__", create)
        patch(JoinedSession, "__init__", initialize_once)

    def _open_session(self, storage: MeshStorage, cls: type[Session], options: dict[str, Any]) -> Session:
        autoflush = options.pop("autoflush", True)
        options.pop("expire_on_commit", None)
        options.pop("future", None)
        if options or cls is not Session:  # Only a storage takes a class or options for its Sessions.
            storage = self._cleanup.enter_context(self._open_storage(orm.sessionmaker(class_=cls, **options)))
        uow = self._cleanup.enter_context(storage.unit_of_work())
        session = uow.session
        session.autoflush = autoflush
        self._units[session] = uow
        self._cleanup.callback(self._units.pop, session)
        return session

    def _roll_back_on_close(self) -> None:
        """Make `close()` also roll back the unit of work, because the tests rely on that."""
        close = JoinedSession._close_impl

        def close_and_roll_back(session: JoinedSession, *arguments: Any, **options: Any) -> None:
            close(session, *arguments, **options)
            if session in self._units:
                self._units[session].rollback()

        patch(JoinedSession, "_close_impl", close_and_roll_back)

    def _count_flushes(self) -> None:
        flush_plain_rows = Flusher.flush_plain_rows

        def flush_and_count(flusher: Flusher, context: UOWTransaction | None = None) -> bool:
            is_precompiled = True  # An error comes from the precompiled statements.
            try:
                is_precompiled = flush_plain_rows(flusher, context)
            finally:
                if is_precompiled:
                    self._record.precompiled += 1
                else:
                    self._record.inherited += 1
            return is_precompiled

        patch(Flusher, "flush_plain_rows", flush_and_count)


def _protect_mappers() -> None:
    """Hide the library's models from `clear_mappers()`, which the tests call after each test or class."""
    Node.registry.configure()
    del mapperlib._mapper_registries[Node.registry]


def _protect_listeners() -> None:
    """Put the library's listeners back whenever the tests remove all listeners of a kind."""
    kinds: tuple[Any, ...] = (orm.SessionEvents, orm.MapperEvents, orm.InstanceEvents)
    for events in kinds:
        saved = [
            (queue, list(queue))
            for dispatch in events.dispatch._event_descriptors
            for queue in dispatch._clslevel.values()
            if queue
        ]
        patch(events, "_clear", partial(_clear_and_restore, events._clear, saved))


def _clear_and_restore(clear: Callable[[], None], saved: list[tuple[deque[Any], list[Any]]]) -> None:
    clear()
    for queue, listeners in saved:
        queue.clear()
        queue.extend(listeners)
