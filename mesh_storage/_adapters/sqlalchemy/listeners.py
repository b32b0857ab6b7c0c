"""Track the listeners of an engine and its pool, and decide whether callers may share a statement."""

import inspect
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection

logger = logging.getLogger("mesh_storage")

type Listener = Callable[..., Any]

_SHAREABLE_EVENTS = {
    *("after_cursor_execute", "handle_error"),
    # These events concern the life of a connection or an engine, which serves many callers with or without batching.
    *("do_connect", "first_connect", "connect", "close", "invalidate", "soft_invalidate", "detach", "close_detached"),
    *("engine_disposed", "set_engine_execution_options"),
}
"""The allowlist of events. A listener for any other event could set per-caller state, such as a tenant."""
_OBSERVERS = ("sentry_sdk.", "opentelemetry.", "ddtrace.contrib.internal.sqlalchemy.")
"""The allowlist of packages, whose listeners only observe."""
_LIBRARY = "mesh_storage."

_CHECKOUT_EVENTS = ("checkout", "engine_connect", "reset", "checkin")
_TRANSACTION_EVENTS = ("begin", "commit", "rollback")
_STATEMENT_EVENTS = (
    *("before_execute", "before_cursor_execute", "do_execute"),
    *("after_cursor_execute", "after_execute", "handle_error"),
)
_FLUSH_ONLY_EVENTS = ("before_execute", "after_execute", "do_execute", "do_executemany")
"""The events whose listeners get the construct of a flush's statement, or may execute it themselves."""


@dataclass(frozen=True, slots=True)
class Listeners:
    """The listeners of an engine at one moment, without the library's own."""

    by_event: dict[str, list[Listener]]
    on_checkout: bool
    on_transaction: bool
    on_statement: bool
    per_caller: str | None
    """A description of the first listener that could set per-caller state."""
    sets_state_at_checkout: bool = False
    """Whether such a listener runs when a connection is acquired."""
    only_trace: bool = True
    """Whether no statement listener changes a statement or executes SQL, so that they can watch a pipeline."""
    need_flush: bool = False
    """Whether a listener needs SQLAlchemy to execute the writes of a flush."""


_NO_LISTENERS = Listeners(
    defaultdict(list), on_checkout=False, on_transaction=False, on_statement=False, per_caller=None
)


class ListenerTracker:
    """Tracks the listeners that apply to one engine, including those that are registered later."""

    _snapshot: tuple[Listeners, list[deque[Listener]], list[deque[Listener]], list[deque[Listener]]]

    def __init__(self, engine: Any, *, are_trusted: bool) -> None:
        self._engine = engine
        self._dialect = engine.dialect
        self._are_trusted = are_trusted
        self.are_ignored = False
        self._logged: dict[str, object] = {}
        connection_dispatch = object.__new__(Connection).dispatch
        of_pool = list(_queues(engine.pool.dispatch))
        self._queues = [
            *of_pool,
            *_queues(connection_dispatch),
            *_queues(engine.dispatch),
            *_queues(engine.dialect.dispatch),
        ]
        self._pool_queues = tuple(queue for _, queue in of_pool)
        self._read()

    def current(self) -> Listeners:
        """Return the listeners that are registered now.

        SQLAlchemy does not announce new listeners. Every repository call makes this check, so it has to be fast.
        """
        has_events = self._engine._has_events or self._dialect._has_events or Connection._has_events  # pyright: ignore[reportPrivateUsage]
        if not has_events and not any(self._pool_queues):  # A pool has no such flag.
            return _NO_LISTENERS
        listeners, empty, used, copies = self._snapshot
        return self._read() if any(empty) or used != copies else listeners

    def are_shareable(self) -> bool:
        """Return whether one statement or cached result may serve several callers."""
        return self._are_trusted or self.current().per_caller is None

    def allow_sharing(self) -> bool:
        """Return the same as `are_shareable`, and log each reason against sharing once."""
        reason = self.current().per_caller
        if reason is None or self._are_trusted:
            return True
        # Two threads may find the same new reason at once. `setdefault` stores the token of only one, which then logs
        # it.
        if reason not in self._logged and self._logged.setdefault(reason, token := object()) is token:
            logger.warning(
                "automatic batching and caching are off, because %s could set per-caller state such "
                "as a tenant; if no listener does, set auto_batch='always'",
                reason,
                extra={"event": "sharing_disabled", "listener": reason},
            )
        return False

    def ignore_all(self) -> None:
        """Detach the engine from the application's listeners. Its connections must be `SilentConnection` objects."""
        _silence(self._engine, self._engine.pool, self._dialect)
        self._snapshot = (_NO_LISTENERS, [], [], [])
        self.are_ignored = True

    def has_connect_listeners(self) -> bool:
        """Return whether the application has a listener that may configure new connections."""
        events = self._engine.pool.dispatch
        names = (_name_of(listener) for listener in (*events.first_connect, *events.connect))
        return not all(name.startswith(("sqlalchemy.", _LIBRARY, *_OBSERVERS)) for name in names)

    def _read(self) -> Listeners:
        queues = [(event, queue, queue.copy()) for event, queue in self._queues]
        by_event: dict[str, list[Listener]] = {event: [] for event, _, _ in queues}
        reasons: dict[str, str] = {}
        for event, _, listeners in queues:
            for listener in listeners:
                name = _name_of(listener)
                if not name.startswith(_LIBRARY):
                    by_event[event].append(listener)
                    if event not in _SHAREABLE_EVENTS and not name.startswith(_OBSERVERS):
                        reasons.setdefault(event, f"the {event} listener {name}")
        current = Listeners(
            by_event,
            on_checkout=any(by_event.get(event) for event in _CHECKOUT_EVENTS),
            on_transaction=any(by_event.get(event) for event in _TRANSACTION_EVENTS),
            on_statement=any(by_event.get(event) for event in _STATEMENT_EVENTS),
            per_caller=next(iter(reasons.values()), None),
            sets_state_at_checkout="checkout" in reasons or "engine_connect" in reasons,
            only_trace=all(_only_traces(listener) for event in _STATEMENT_EVENTS for listener in by_event[event]),
            need_flush=any(by_event[event] for event in _FLUSH_ONLY_EVENTS),
        )
        # One assignment replaces the whole snapshot, so that threads need no lock.
        self._snapshot = (
            current,
            [queue for _, queue, copy in queues if not copy],
            [queue for _, queue, copy in queues if copy],
            [copy for _, _, copy in queues if copy],
        )
        return current


class SilentConnection(Connection):
    """A connection that ignores the application's global listeners. It needs its own engine, which it also silences.

    A listener that selects a tenant's role would take away the privileges that administrative work needs. SQLAlchemy
    has no option to exempt an engine from the listeners on its classes.
    """

    def __init__(self, engine: Any, connection: Any = None) -> None:
        _silence(self, engine, engine.pool, engine.dialect)
        super().__init__(engine, connection)


def _silence(*targets: Any) -> None:
    for target in targets:
        for _, collection in _collections(target.dispatch):
            collection.parent_listeners = ()


def _collections(dispatch: Any) -> Iterator[tuple[str, Any]]:
    """Yield each event of one object, with the object's own collection of listeners."""
    for event in dispatch._event_names:
        yield event, getattr(dispatch, event).for_modify(dispatch)


def _queues(dispatch: Any) -> Iterator[tuple[str, deque[Listener]]]:
    """Yield the class-level and instance-level listeners of each event. SQLAlchemy modifies these deques in place."""
    for event, collection in _collections(dispatch):
        if event in _STATEMENT_EVENTS or event not in _SHAREABLE_EVENTS:
            yield event, collection.parent_listeners
            yield event, collection.listeners


def _only_traces(listener: Any) -> bool:
    adds_comments = getattr(getattr(listener, "__self__", None), "enable_commenter", False)  # OpenTelemetry's option
    return _name_of(listener).startswith(_OBSERVERS) and not adds_comments


def _name_of(listener: Any) -> str:
    """Return the qualified name of the function that was registered.

    SQLAlchemy wraps some listeners in closures, and tracing decorators wrap the application's functions.
    """
    if inspect.isfunction(listener) and str(listener.__module__).startswith("sqlalchemy."):
        enclosed = inspect.getclosurevars(listener).nonlocals
        if (wrapped := enclosed.get("orig_fn") or enclosed.get("fn")) is not None:
            return _name_of(wrapped)
    function = inspect.unwrap(listener)
    named = function if hasattr(function, "__qualname__") else function.__class__
    return f"{named.__module__}.{named.__qualname__}"
