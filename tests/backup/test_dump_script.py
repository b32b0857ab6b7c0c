"""The parser of dump scripts reads any identifier and any row that pg_dump can write."""

import io

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mesh_storage import InvalidInputError
from mesh_storage.backup import dump_script

NAMES = st.text("ab_1 .,;()\"'é%\\", min_size=1, max_size=8) | st.sampled_from(["x ON y", "x AS RESTRICTIVE"])
SEEDED = settings(derandomize=True, deadline=None, max_examples=50)


def quote(name):
    return name if name.isascii() and name.isidentifier() else '"{}"'.format(name.replace('"', '""'))


def read(script, kind="TABLE DATA", name="t"):
    header = f"-- TOC entry 2 (class 0 OID 3)\n-- Dependencies: 1\n-- Name: {name}; Type: {kind}; Schema: s; Owner: o\n"
    return dump_script.read_entries(io.BytesIO((header + script).encode()))


@SEEDED
@given(st.tuples(NAMES, NAMES), st.lists(NAMES, min_size=1, max_size=3))
def test_table_data_keeps_names_and_rows(table, columns):
    entries = read(f"COPY {'.'.join(map(quote, table))} ({', '.join(map(quote, columns))}) FROM stdin;\n1\n\\.\n")
    data = next(entry for entry in entries if isinstance(entry, dump_script.TableData))
    assert (data.name, dump_script.split_identifiers(data.columns), [*data.rows]) == (table, columns, [b"1\n"])


@SEEDED
@given(NAMES, NAMES, st.sampled_from(["", " AS RESTRICTIVE"]), st.lists(NAMES, max_size=2))
def test_policy_entry_yields_its_table_and_kind(policy, name, kind, roles):
    table = f"public.{quote(name)}"
    listed = ", ".join(map(quote, roles))
    sql = f"CREATE POLICY {quote(policy)} ON {table}{kind} FOR SELECT{listed and ' TO '}{listed} USING (true);\n"
    (entry,) = read(sql, "POLICY", policy)
    assert (entry.name, entry.find(dump_script.CREATE_POLICY)) == (policy, [[table, kind]])


def test_unread_rows_are_not_mistaken_for_statements():
    *_, last = read("COPY s.t (a) FROM stdin;\n-- TOC entry 5 (class 0 OID 0)\nDROP TABLE t;\n\\.\nSET a = 1;\n")
    assert last.sql == b"SET a = 1;\n"


@pytest.mark.parametrize(
    ("script", "problem"), [("COPY s.t (a) FROM stdin;\n1\n", "prematurely"), ("COPY ? FROM stdin;\n", "unknown")]
)
def test_damaged_table_data_is_rejected(script, problem):
    with pytest.raises(InvalidInputError, match=problem):
        list(read(script))


def test_database_options_are_unquoted_and_have_defaults():
    plain = dump_script.Entry("a", "DATABASE", b"CREATE DATABASE a WITH ENCODING = 'UTF8';")
    assert dump_script.read_database_options(plain) == {"ENCODING": "UTF8", "ICU_RULES": "", "TABLESPACE": "pg_default"}
    tuned = plain._replace(sql=b"""CREATE DATABASE a WITH ICU_RULES = '&A = ''-''' TABLESPACE = "Fast disk";""")
    assert dump_script.read_database_options(tuned) == {"ICU_RULES": "&A = '-'", "TABLESPACE": "Fast disk"}
