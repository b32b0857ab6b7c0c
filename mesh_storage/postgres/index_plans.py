"""The planner settings of the library's statements, and the commands that keep them from the application's SQL.

docs/architecture.md explains the rule that these settings are a part of.
"""

from __future__ import annotations

from collections.abc import Sequence

from mesh_storage.postgres.statement import Statement

DISABLED = ("enable_seqscan", "enable_sort", "enable_incremental_sort", "jit")
"""The settings that are turned off. A scan or a sort without an alternative still runs, but its cost triggers JIT."""
_SAVED = "'mesh_storage.saved_settings'"
"""A setting that holds the replaced values. A rollback reverts it with them, so the commands are safe to repeat."""
_KEPT_AFTER = 20
"""The number of consecutive library statements after which the session keeps the settings."""

Commands = Sequence[bytes]


def _build_apply(*, local: bool) -> bytes:
    current = ", ".join(f"current_setting('{name}')" for name in DISABLED)
    values = {_SAVED: f"concat_ws(' ', {current})"} | {f"'{name}'": "'off'" for name in DISABLED}
    return _build_assignments(values, f"coalesce(current_setting({_SAVED}, true), '') = ''", local=local)


def _build_restore(*, local: bool) -> bytes:
    # A missing value is passed as NULL, which restores the default.
    values = {
        f"'{name}'": f"nullif(split_part(current_setting({_SAVED}), ' ', {n}), '')"
        for n, name in enumerate(DISABLED, 1)
    }
    return _build_assignments(values | {_SAVED: "''"}, f"current_setting({_SAVED}, true) <> ''", local=local)


def _build_assignments(values: dict[str, str], condition: str, *, local: bool) -> bytes:
    calls = ", ".join(f"set_config({name}, {value}, {local})" for name, value in values.items())
    return " ".join(f"SELECT {calls} WHERE {condition}".split()).encode()


def _build_for_workers(value: str) -> Commands:
    """Return the commands that Citus repeats on each worker that the transaction uses."""
    # A tenant's listener may have turned propagation on, and rely on it for the rest of the transaction.
    setting, saved = "'citus.propagate_set_commands'", "'mesh_storage.saved_propagation'"
    return (
        APPLY_LOCALLY,
        _build_assignments({saved: f"current_setting({setting})", setting: "'local'"}, "true", local=True),
        *(f"SET LOCAL {name} TO {value}".encode() for name in DISABLED),
        _build_assignments({setting: f"current_setting({saved})"}, "true", local=True),
    )


APPLY = _build_apply(local=False)
RESTORE = _build_restore(local=False)
APPLY_LOCALLY = _build_apply(local=True)
RESTORE_LOCALLY = _build_restore(local=True)
FREQUENT = (APPLY_LOCALLY, RESTORE_LOCALLY)
"""The commands that are worth preparing, because they may accompany every statement."""
# Unlike a SELECT, these take no snapshot. A transaction behind a pooler begins with the defaults, so none are saved.
_APPLY_WITH_BEGIN = (
    b"SET LOCAL mesh_storage.saved_settings TO ' '",
    *(f"SET LOCAL {name} TO off".encode() for name in DISABLED),
)
_APPLY_ON_WORKERS = _build_for_workers("off")
_RESTORE_ON_WORKERS = (*_build_for_workers("DEFAULT"), RESTORE_LOCALLY)
_ON_WORKERS = frozenset({"mesh_messages", "mesh_deliveries", "mesh_delivery_lanes", "mesh_outcomes"})

# The bits of `tgtype` are 4 for INSERT, 8 for DELETE and 16 for UPDATE. An INSERT may update a conflicting row.
INSPECT = b"""
    WITH RECURSIVE foreign_triggers AS (
        SELECT tgrelid, tgtype FROM pg_trigger AS t WHERE NOT tgisinternal AND NOT (
            SELECT proconfig IS NOT NULL AND proname ~ '^mesh_|^(nodes|routes)_log$' FROM pg_proc WHERE oid = t.tgfoid
        )
    ), firing AS (
        SELECT tgrelid AS relation, command FROM foreign_triggers
        JOIN (VALUES ('INSERT INTO', 20), ('DELETE FROM', 8), ('UPDATE', 16)) AS events (command, bits)
        ON tgtype & bits > 0
        UNION SELECT confrelid, 'DELETE FROM' FROM firing JOIN pg_constraint ON conrelid = relation
        WHERE confdeltype = 'c' AND command = 'DELETE FROM' OR confdeltype IN ('n', 'd') AND command = 'UPDATE'
    )
    SELECT pg_backend_pid(), current_setting('citus.version', true) IS NOT NULL AND EXISTS (
        SELECT FROM pg_index WHERE indrelid = to_regclass('mesh_messages') AND indisprimary AND indnkeyatts > 1
    ), string_agg(command || ' ' || (SELECT relname FROM pg_class WHERE oid = relation), ',') FROM firing
"""
"""Selects the server process, whether the database is distributed, and the writes that fire application triggers."""


class IndexPlans:
    """Tracks whether one connection has the settings, and chooses the commands that accompany each statement.

    A connection that runs only library statements keeps the settings in its session, at no cost per statement. On any
    other, they are set and restored in the pipeline of each statement.
    """

    def __init__(self, *, is_pooled: bool = False) -> None:
        self._is_pooled = is_pooled
        self.in_session: bool | None = False
        """Whether the session has the settings, or None if an error or a rollback has left that open."""
        self.is_distributed = False
        self.inspect_at = 0.0
        """The time, from `clock.now()`, at which the result of `INSPECT` is outdated."""
        self._has_own_session = False
        self._triggered: frozenset[str] = frozenset()
        self._requested: bool | None = None
        """The value of `in_session` once the commands that were last returned have succeeded."""
        self._may_return = False
        """Whether the settings were removed inside a transaction, so that a rollback would bring them back."""
        self._on_workers: bool | None = False
        self._has_used_workers = False
        self._streak = _KEPT_AFTER

    def note_inspection(self, row: Sequence[str], backend_pid: int) -> None:
        """Record the result of `INSPECT`. A pooler, whose sessions serve other clients too, reports a false pid."""
        pid, is_distributed, triggered = row
        self._has_own_session = not self._is_pooled and int(pid) == backend_pid
        self.is_distributed = is_distributed == "t"
        self._triggered = frozenset(triggered.split(","))

    def applies_to(self, statement: Statement) -> bool | None:
        """Return `statement.by_index`, or False if an application's trigger would inherit the settings."""
        return statement.by_index if self._triggered.isdisjoint(map(" ".join, statement.modifications)) else False

    def keep(self) -> Commands:
        """Return the commands with which an idle session keeps the settings, if it should."""
        if not self._has_own_session or self._streak < _KEPT_AFTER:
            return ()
        self.in_session, self._requested = None, True
        return (APPLY,)

    def keep_in_transaction(self) -> Commands:
        """Return the commands to send with BEGIN behind a pooler, where a transaction takes the place of a session."""
        self.in_session = self._streak >= _KEPT_AFTER
        self._may_return = False
        return _APPLY_WITH_BEGIN if self.in_session else ()

    def remove(self, *, is_idle: bool) -> Commands:
        """Return the commands that must precede the application's SQL."""
        self._streak = 0
        commands = self._remove_from_session(is_idle=is_idle)
        if self._on_workers is not False and not is_idle:
            commands = (*commands, *_RESTORE_ON_WORKERS)
        self._on_workers = False
        self._has_used_workers &= not is_idle
        return commands

    def surround(
        self, statement: Statement, before: Commands, *, by_index: bool, is_idle: bool
    ) -> tuple[Commands, Commands]:
        """Return all commands to send before and after a statement. `before` may begin a transaction."""
        switch: Commands = ()
        if not by_index:
            switch = self.remove(is_idle=is_idle)
        elif not self.in_session:
            self._streak += 1
            switch = (is_idle and self.keep()) or self._remove_from_session(is_idle=is_idle)
        autocommits = is_idle and not (before and before[0].startswith(b"BEGIN"))
        if switch:  # A separate transaction makes the change permanent, and leaves the caller's snapshot to the caller.
            before = (b"BEGIN", *switch, b"COMMIT", *before) if is_idle and before else (*switch, *before)
        if not by_index:
            return before, ()
        is_kept = self.in_session or APPLY in switch
        after = () if is_kept or autocommits else (RESTORE_LOCALLY,)
        if self.is_distributed and statement.tables & _ON_WORKERS and (is_idle or not self._on_workers):
            if autocommits:  # Citus passes on settings only in a transaction block.
                return (*before, b"BEGIN", *_APPLY_ON_WORKERS), (b"COMMIT",)
            self._on_workers = self._has_used_workers = True
            return (*before, *_APPLY_ON_WORKERS), after
        return before if is_kept else (*before, APPLY_LOCALLY), after

    def note_success(self) -> None:
        """Record that the commands that were last returned have succeeded."""
        if self._requested is not None:
            self.in_session, self._requested = self._requested, None

    def note_commit(self) -> None:
        """Record that a transaction has ended, and the settings of Citus workers with it."""
        self._on_workers = self._has_used_workers = False

    def note_rollback(self) -> None:
        """Record an error, or the rollback of a transaction or a savepoint."""
        self._requested = None
        if self._may_return and not self.in_session:
            self.in_session = None
        if self._has_used_workers:
            self._on_workers = None

    def note_reset(self) -> None:
        """Record a RESET ALL."""
        self.in_session = self._may_return = False

    def _remove_from_session(self, *, is_idle: bool) -> Commands:
        if self.in_session is False or (self._is_pooled and is_idle):
            self.in_session = False
            self._may_return &= not is_idle
            return ()
        self.in_session, self._requested = None, False
        self._may_return = not is_idle
        return (RESTORE_LOCALLY if self._is_pooled else RESTORE,)
