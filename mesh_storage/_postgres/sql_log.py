"""The logger `mesh_storage.sql`, which shows each statement at DEBUG, without values."""

from __future__ import annotations

import logging
import re

from psycopg.sql import Composable

sql_logger = logging.getLogger("mesh_storage.sql")

# An unterminated token extends to the end of the text, so that a malformed statement reveals nothing either.
_TOKENS = re.compile(
    r"""
    (?P<space> (?: \s+ | --[^\n]* | /\*.*?(?:\*/|\Z) )++ )
    | (?P<literal>
        [eE]'(?:[^'\\]|\\.|'')*+'? | '(?:[^']|'')*+'? | (?P<tag>\$(?:[^\W\d]\w*)?\$).*?(?:(?P=tag)|\Z) | \d[\w.]*
    )
    | "[^"]*" | [\w$]+
    """,
    re.VERBOSE | re.DOTALL,
)


def log_statement(sql: object, *, may_contain_values: bool = True) -> None:
    """Log a statement on one line. If its text may contain values, each literal is replaced with a question mark."""
    if not sql_logger.isEnabledFor(logging.DEBUG):
        return
    if isinstance(sql, bytes):
        sql = sql.decode(errors="replace")
    elif isinstance(sql, Composable):
        sql = sql.as_string()

    def replace(token: re.Match[str]) -> str:
        if token["space"]:
            return " "
        return "?" if token["literal"] and may_contain_values else token[0]

    sql_logger.debug("%s", _TOKENS.sub(replace, str(sql)).strip())
