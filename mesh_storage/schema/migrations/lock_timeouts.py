"""Lock timeouts for migrations. The lock timeout of a running service is configured separately, in `settings/`."""

LOCK_TIMEOUT_MS = 500
"""The longest time for which a migration that waits for a lock may block other sessions.

The timeout is shorter than PostgreSQL's default `deadlock_timeout` of 1 s. In a deadlock with a service, the migration
therefore gives up before the server chooses a victim.
"""
FIRST_ATTEMPT_TIMEOUT_MS = 50
"""The lock timeout for the first attempt to lock a table. This short wait is enough unless a long transaction is using
the table."""
NON_BLOCKING_TIMEOUT_S = 5
"""The lock timeout, in seconds, for locks that a revision can wait for without blocking readers or writers.

The timeout is longer than `deadlock_timeout`, after which the server cancels an autovacuum that holds a conflicting
lock.
"""
RETRY_PERIOD_S = 300.0
"""The time, in seconds, for which a migration keeps retrying after it hits a lock timeout."""
MIGRATION_LOCK_TIMEOUT_S = 900.0
"""The time, in seconds, that a migration waits for another process that is migrating the same database."""


def non_blocking_timeout_ms() -> int:
    """Return the lock timeout of a non-blocking statement that cannot be retried, such as a concurrent index build."""
    return max(LOCK_TIMEOUT_MS, round(RETRY_PERIOD_S * 1000))


def build_set_lock_timeout() -> str:
    return f"SET lock_timeout TO '{LOCK_TIMEOUT_MS}ms'"
