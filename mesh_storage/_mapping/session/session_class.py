"""Support for the Session class of an application, from which `uow.session` inherits."""

import inspect
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, cast

from sqlalchemy import Engine
from sqlalchemy.orm import Session, sessionmaker
lazy from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker

from mesh_storage._adapters.sqlalchemy import SESSION_EVENT_NAMES
from mesh_storage._mapping.allowlist import ALL_CALLS, READS, WRITES, FallbackReasons, only_delegates
from mesh_storage.errors import ConfigurationError, InvalidInputError

type SessionClass = type[Session | AsyncSession] | sessionmaker[Any] | async_sessionmaker[Any]
"""A session class or factory."""

_WRITE_EVENTS = {
    *("before_flush", "after_flush", "after_flush_postexec", "after_bulk_update", "after_bulk_delete"),
    *("before_commit", "after_commit", "after_rollback", "after_soft_rollback", "before_attach", "after_attach"),
    *("transient_to_pending", "pending_to_transient", "pending_to_persistent", "persistent_to_transient"),
    *("persistent_to_deleted", "deleted_to_persistent", "deleted_to_detached", "detached_to_persistent"),
}
"""Session events that a read never triggers.

A listener for any other Session event also turns off the precompiled reads and flushes.
"""
_SET_BY_UNIT_OF_WORK = {
    *("bind", "binds", "autobegin", "autocommit", "close_resets_only", "expire_on_commit", "future"),
    *("join_transaction_mode", "sync_session_class", "twophase"),
}
"""`sessionmaker` arguments that are ignored, because the unit of work owns the connection and the transaction."""
_ENGINE_EVENTS = ("before_execute", "after_execute", "engine_connect")
"""Engine events whose listeners expect SQLAlchemy statements, or may set a `schema_translate_map`."""
_FAST_OPTIONS = {"autoflush", "info"}


SESSION_EVENTS: Mapping[str, tuple[str, ...]] = {
    name: (WRITES,) if name in _WRITE_EVENTS else ALL_CALLS for name in SESSION_EVENT_NAMES
} | {"do_orm_execute": (READS,)}  # The writes of a flush do not emit this event.
"""Maps each Session event to the calls (reads or writes) that need a Session if the event has a listener."""


class SessionFactory(FallbackReasons):
    """Creates instances of the application's Session class.

    The factory also tracks the customizations of that class that disable the fast path.
    """

    def __init__(self, given: SessionClass | None = None) -> None:
        """Create a factory from the argument `session_class` of `open`.

        Raises:
            InvalidInputError: The argument is neither a session class nor a `sessionmaker`.
            ConfigurationError: A subclass of `AsyncSession` overrides one of its methods.
        """
        super().__init__()
        self._class, options = _resolve(Session if given is None else given)
        _check_async_class(getattr(given, "class_", given))
        self._options = {name: value for name, value in options.items() if name not in _SET_BY_UNIT_OF_WORK}
        binds: dict[Any, Any] = options.get("binds") or {}
        self._binds = [bind for bind in (options.get("bind"), *binds.values()) if bind]
        subclasses = [base for base in self._class.__mro__ if base not in Session.__mro__]
        overridden = {
            name
            for subclass in subclasses
            for name, method in vars(subclass).items()
            if callable(getattr(Session, name, None)) and not only_delegates(method)
        }
        for name in sorted(overridden - {"__class__", "__init__"}):
            self.add(f"session class overrides {name}", ALL_CALLS)
        # A custom constructor may register listeners on the instance.
        if any("__init__" in vars(subclass) for subclass in subclasses):
            self.add("session class has a constructor", ALL_CALLS)
        self.may_choose_bind = not overridden.isdisjoint(("__init__", "get_bind"))
        for name in sorted(self._options.keys() - _FAST_OPTIONS):
            self.add(f"session option {name}", ALL_CALLS)
        self.watch(object.__new__(self._class), SESSION_EVENTS, "session listener")
        self.watch(object.__new__(Engine), dict.fromkeys(_ENGINE_EVENTS, ALL_CALLS), "engine listener")

    def check_binds(self, database: str | None, binds: Sequence[Any] | None = None) -> None:
        """Check that the session class would use the storage's tables, because its engines are not used.

        Raises:
            ConfigurationError: An engine has another database, or translates schemas.
        """
        if binds is None:
            binds = self._binds
        engines = [getattr(bind, "sync_engine", bind) for bind in binds]
        urls = [engine.engine.url for engine in engines]
        if any(engine.get_execution_options().get("schema_translate_map") for engine in engines):
            raise ConfigurationError(
                "an engine of session_class has a schema_translate_map, which the storage's connections would ignore; "
                "remove that engine, and select the schema with search_path or an engine_connect listener"
            )
        is_other = (url.get_backend_name() != "postgresql" or url.database not in (None, "", database) for url in urls)
        if any(is_other) or len({(url.host, url.port) for url in urls}) > 1:
            raise ConfigurationError(
                "session_class is bound to another database than the storage, whose connections it has to use; remove "
                "its bind and binds, and open a storage for each database"
            )

    def create[S](self, library_class: type[S], *args: object, **options: object) -> S:
        """Create a session whose class inherits from both `library_class` and the application's Session class."""
        fixed = {"expire_on_commit": False, "join_transaction_mode": "rollback_only"}
        combined: Any = _combine_classes(cast("Any", library_class), cast("Any", self._class))
        session: S = combined(*args, **self._options | fixed | options)
        return session


def _resolve(given: Any) -> tuple[type[Session], dict[str, Any]]:
    """Return the synchronous Session class and its arguments, given a session class or a `sessionmaker`."""
    if inspect.isclass(given) and issubclass(given, Session):
        return given, {}
    unknown = cast("Any", given)
    options = dict(getattr(unknown, "kw", {}))
    # A `sessionmaker` names its class in `class_`, and an `AsyncSession` class in `sync_session_class`.
    inner = options.get("sync_session_class") or getattr(
        unknown, "class_", getattr(unknown, "sync_session_class", None)
    )
    is_instance = isinstance(unknown, Session) or (hasattr(unknown, "sync_session") and not isinstance(unknown, type))
    if inner is None or is_instance:
        raise InvalidInputError(
            f"session_class must be a subclass of Session or a sessionmaker, not {unknown!r}", field="session_class"
        )
    session_class, inner_options = _resolve(inner)
    return session_class, inner_options | options


def _check_async_class(given: object) -> None:
    """Reject an `AsyncSession` subclass that overrides methods, because only its `sync_session_class` is used."""
    if not isinstance(given, type) or issubclass(given, Session):
        return
    names = {
        name
        for subclass in set(given.__mro__) - set(AsyncSession.__mro__)
        for name, member in vars(subclass).items()
        # If a class has annotations, Python stores them as a function, which would otherwise look like an override.
        if (inspect.isroutine(member) or isinstance(member, property)) and not name.startswith("__annotate")
        if hasattr(AsyncSession, name) and not only_delegates(member)
    }
    if names:
        raise ConfigurationError(
            f"session_class {given.__name__} overrides {', '.join(sorted(names))} of AsyncSession, which uow.session "
            "and the repositories would bypass; move the overrides to a subclass of Session, and pass that class"
        )


@cache
def _combine_classes(library_class: type, application_class: type) -> type:
    if application_class is Session:
        return library_class
    return type(application_class.__name__, (library_class, application_class), {})
