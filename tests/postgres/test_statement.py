"""Tests that `Statement` preserves SQL text and sends arrays of arbitrary strings unchanged."""

from collections.abc import Iterator

import psycopg
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from mesh_storage._postgres.statement import Statement
from mesh_storage.testing import Databases
from tests.postgres.conftest import Admin

ECHO = Statement("SELECT * FROM unnest(:one, :two)", one="text[]", two="text[]")
TEXTS = st.text(st.characters(min_codepoint=1, exclude_categories=["Cs"]))


@pytest.fixture(scope="module")
def connection(mesh_storage_databases: Databases) -> Iterator[Admin]:
    with mesh_storage_databases.fresh() as url, psycopg.connect(url, autocommit=True) as made:
        yield made


@given(rows=st.lists(st.tuples(TEXTS, st.none() | TEXTS)))
@example(rows=[("", None), ("", "")])
@example(rows=[("\x1f\x1e", None), ("\x1e", "a\x1fb"), ("", "\x1f")])
@example(rows=[("".join(map(chr, range(1, 300))), None)])
@example(rows=[(text, text) for text in ("{a,b}", "NULL", '"', "\\", "'", ",", "a\nb\tc", "é\u2028🕸")])
def test_text_array_parameters_round_trip_any_string_and_null(
    connection: Admin, rows: list[tuple[str, str | None]]
) -> None:
    parameters = {"one": [one for one, _ in rows], "two": [two for _, two in rows]}
    assert connection.execute(ECHO.sql, parameters).fetchall() == rows


def test_statement_treats_only_single_colon_names_as_parameters(connection: Admin) -> None:
    statement = Statement(r"""SELECT :number % 4, '1'::integer, '12:30', ' \:a %s' AS "UPDATE" """, number="bigint")
    assert connection.execute(statement.sql, {"number": 7}).fetchall() == [(3, 1, "12:30", " :a %s")]
    assert not statement.writes
