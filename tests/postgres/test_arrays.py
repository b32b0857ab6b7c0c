"""Tests that the library's array dumper produces the same bytes as psycopg's, for any list."""

from collections.abc import Iterator
from datetime import UTC
from enum import StrEnum
from typing import Any

import psycopg
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from psycopg.abc import AdaptContext, Buffer
from psycopg.adapt import PyFormat, Transformer
from psycopg.types.string import StrBinaryDumper

from mesh_storage._postgres.adapters import arrays
from mesh_storage.testing import Databases


class Colour(StrEnum):
    """A string enum that psycopg dumps by name."""

    RED = "red"


class Text(str):
    """A `str` subclass that reports a wrong length."""

    __slots__ = ()

    def __len__(self) -> int:
        return 1


class Upper(StrBinaryDumper):
    """A custom string dumper, such as an application might register."""

    def dump(self, obj: str) -> Buffer | None:
        return super().dump(obj.upper())


TEXTS = st.text() | st.text(st.characters(codec="latin-1"))
KINDS = (
    TEXTS,
    st.binary(),
    st.binary() | st.binary().map(bytearray) | st.binary().map(memoryview),
    st.integers(-(2**70), 2**70),
    st.datetimes(timezones=st.just(UTC)),
    st.booleans() | st.floats(),
)
FLAT = st.one_of([st.lists(kind) | st.lists(st.none() | kind) for kind in KINDS])
ANY = st.one_of(KINDS) | st.none()
LISTS = FLAT | st.lists(ANY) | st.lists(FLAT) | st.recursive(ANY, st.lists, max_leaves=6).map(lambda each: [each])


@pytest.fixture(scope="module", params=["utf8", "latin1", "sjis", "sql_ascii"])
def cursors(request: pytest.FixtureRequest, mesh_storage_databases: Databases) -> Iterator[list[psycopg.Cursor[Any]]]:
    """Yield a cursor with the library's array dumper and a cursor with psycopg's default."""
    with mesh_storage_databases.fresh() as url, psycopg.connect(url, client_encoding=request.param) as connection:
        ours, theirs = connection.cursor(), connection.cursor()
        arrays.register(ours)
        yield [ours, theirs]


def written(context: AdaptContext, given: list[Any], wanted: PyFormat = PyFormat.BINARY) -> object:
    """Return the dumped parameter, or the error. The list is dumped twice because dumpers are cached."""
    transformer = Transformer(context)
    try:
        return [
            (list(map(bytes, transformer.dump_sequence([given], [wanted]))), transformer.types, transformer.formats)
            for _ in range(2)
        ]
    except Exception as error:  # noqa: BLE001 - compare any psycopg error
        return type(error), str(error)


@given(values=LISTS)
@example(values=["a", "bc"])
@example(values=["ab", "cd", "\\~"])
@example(values=["é", "ü"])
@example(values=["a", "\0", "\ud800"])
@example(values=["", ""])
@example(values=[b"", b"a" * 300])
@example(values=["a" * 70_000, ""])
@example(values=[memoryview(b"abcdefgh").cast("i")])
@example(values=[Colour.RED, Colour.RED])
@example(values=["a", Colour.RED])
@example(values=["abc", Text("abc")])
@example(values=[Text("abc")])
@example(values=[["a", "b"], ["c", None]])
@example(values=["a", ["b"]])
@example(values=["a", b"a", 1, 1.5])
def test_array_dumper_output_matches_psycopg_for_any_list(
    cursors: list[psycopg.Cursor[Any]], values: list[Any]
) -> None:
    for wanted in PyFormat:
        ours, theirs = (written(cursor, values, wanted) for cursor in cursors)
        assert ours == theirs


def test_array_dumper_uses_custom_string_dumper(cursors: list[psycopg.Cursor[Any]]) -> None:
    ours, _ = cursors
    with ours.connection.cursor() as cursor:
        cursor.adapters.register_dumper(str, Upper)
        arrays.register(cursor)
        assert written(cursor, ["a", "b"]) == written(ours, ["A", "B"])


@pytest.mark.parametrize("values", [["a", "bc"], ["ab", "cd"], [b"a", b"bc"], [b"", b""], [1, 2], [1, 2**40]])
def test_array_dumper_uses_fast_path_for_str_bytes_and_int(values: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(arrays.ListBinaryDumper, "dump")
    dumper = arrays.ArrayDumper(list).upgrade(values, PyFormat.BINARY)
    assert dumper.dump(values)
