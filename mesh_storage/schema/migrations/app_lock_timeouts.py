"""Choose how long a statement in an application's autocommit block may wait for a lock.

Most statements get a short lock timeout and are retried, because readers and writers queue behind a waiting statement.
This module recognizes the statements that are instead run only once, with a longer lock timeout.
"""

from __future__ import annotations

import re

from mesh_storage.schema.migrations import lock_timeouts

_COMMITTING_TIMEOUT_MS = 5000
"""The lock timeout for a procedure or script that commits. Such a statement cannot be retried, but can block other
sessions."""
_SUMMARY_LENGTH = 100
_QUOTED_OR_COMMENT = re.compile(
    r"""(?P<quoted> "[^"]*" | \b[eE]'(?:[^'\\]|\\.|'')*' | '[^']*' | (?<![\w$])(?P<tag>\$\w*\$).*?(?P=tag))
    | --[^\n\r]* | /\*.*?\*/""",
    re.DOTALL | re.VERBOSE,
)
# The statements matched here wait only for SHARE UPDATE EXCLUSIVE locks or for other transactions, so they block no
# reader or writer. DETACH PARTITION is an exception, because its last step locks the detached partition. DETACH
# PARTITION is matched anyway, because it cannot simply be retried after an interruption.
_NON_BLOCKING = re.compile(
    r"""
    (CREATE \s (UNIQUE \s)? | DROP \s) INDEX \s CONCURRENTLY \b
    | REINDEX \b .* \b CONCURRENTLY \b (?! \s (FALSE | OFF | 0) \b)
    | ALTER \s TABLE \b .* \b DETACH \s PARTITION \b .* \b CONCURRENTLY \b
    | (VACUUM | ANALY[SZ]E) \b (?! .* (\b FULL \b | ; \s? \w))
    """,
    re.IGNORECASE | re.VERBOSE,
)
_COMMITTING_BLOCK = re.compile(r"\bCALL\b|\bCOMMIT\b(?!\s+(DROP|DELETE|PRESERVE))", re.IGNORECASE)
_COMMITTING_SCRIPT = re.compile(r"(^|;) ?(CALL|COMMIT|END|PREPARE TRANSACTION)\b", re.IGNORECASE)


def single_attempt_timeout_ms(statement: str) -> int | None:
    """Return the lock timeout for a statement that must not be retried, or None for any other statement."""
    keywords = _keywords(statement)
    if _NON_BLOCKING.match(keywords):
        return lock_timeouts.non_blocking_timeout_ms()
    is_block = re.match(r"[; ]*DO\b", keywords, re.IGNORECASE)
    has_nested_comment = re.search(r"/\*(?:(?!\*/).)*/\*", statement, re.DOTALL)  # It could hide any keyword.
    commits = _COMMITTING_SCRIPT.search(keywords) or (is_block and _COMMITTING_BLOCK.search(statement))
    return _COMMITTING_TIMEOUT_MS if commits or has_nested_comment else None


def may_undo_settings(statement: str) -> bool:
    return bool(re.search(r"(^|;) ?(ROLLBACK(?! TO )|ABORT|RESET ALL)", _keywords(statement), re.IGNORECASE))


def summary(statement: str) -> str:
    """Return the start of a statement for an error message, without its comments and string literals."""
    bare = _QUOTED_OR_COMMENT.sub(lambda match: match[0] if match[0].startswith('"') else " ", statement)
    return " ".join(bare.split())[:_SUMMARY_LENGTH]


def _keywords(statement: str) -> str:
    """Return a statement on one line, without comments, and with `_` in place of each quoted name or string."""
    return " ".join(_QUOTED_OR_COMMENT.sub(lambda match: " _ " if match["quoted"] else " ", statement).split())
