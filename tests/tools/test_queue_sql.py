"""docs/queue.sql shows the queue's statements unchanged."""

import re
from importlib import import_module

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tools import queue_sql

WORDS = [
    "SELECT",
    "FROM",
    "WITH",
    "AND",
    "CASE",
    "WHEN",
    "END",
    "LEFT JOIN",
    "a_long_name" * 4,
    "'(a,  b'",
    "x[1]",
    ",",
]
EXPRESSIONS = st.recursive(
    st.sampled_from(WORDS),
    lambda inner: st.lists(inner | inner.map("({})".format), min_size=1, max_size=8).map(" ".join),
    max_leaves=40,
)


def list_tokens(sql):
    return re.findall(r"'[^']*'|\w+|\S", sql)


@given(EXPRESSIONS)
@settings(derandomize=True, max_examples=50)
def test_formatter_changes_only_whitespace(sql):
    assert list_tokens(queue_sql.format_sql(sql)) == list_tokens(sql)


@pytest.mark.parametrize("name", queue_sql.MODULES)
def test_file_contains_each_statement_of_a_module(name):
    shown = " ".join(list_tokens(re.sub(r"(?m)^--.*", "", queue_sql.TARGET.read_text(encoding="utf-8"))))
    statements = [*queue_sql.list_statements(import_module(f"{queue_sql.PACKAGE}.{name}"))]
    assert statements
    for label, _, statement in statements:
        assert " ".join(list_tokens(queue_sql.render(statement))) in shown, label


def test_file_covers_every_module_of_statements():
    directory = queue_sql.ROOT.joinpath(*queue_sql.PACKAGE.split("."), "sql")
    assert {f"sql.{path.stem}" for path in directory.glob("*.py")} - {*queue_sql.MODULES} == {
        "sql.__init__",
        "sql.common",
    }
