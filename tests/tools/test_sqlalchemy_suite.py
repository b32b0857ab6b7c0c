"""`make test-sqlalchemy` finds each kind of difference, and passes only with the listed ones."""

import psycopg
import pytest

from tools.sqlalchemy_suite.__main__ import select_files
from tools.sqlalchemy_suite.batches import Batch, BatchRunner
from tools.sqlalchemy_suite.comparison import Comparison, find_difference
from tools.sqlalchemy_suite.database import prepare_template
from tools.sqlalchemy_suite.errors import SuiteError
from tools.sqlalchemy_suite.expected import EXPECTED_DIFFERENCES, read_expectations
from tools.sqlalchemy_suite.records import Flush, Record, name_test, read_records, write_records
from tools.sqlalchemy_suite.report import list_problems, write_details
from tools.sqlalchemy_suite.runs import AS_WRITTEN, RUNS, Run
from tools.sqlalchemy_suite.snapshots import describe_rows

FILE = "test/orm/test_merge.py"
TEST = f"{FILE}::MergeTest::test_one"
TRACEBACK = "Traceback (most recent call last):\n  File 'test_merge.py'\nsqlalchemy.exc.DataError: too long\n[SQL: ...]"
GROUP = f"""
[[group]]
kind = "harness"
reason = "The test patches its engine."
as_written = ["{TEST}"]
"""


def flush(*rows, **attributes):
    return Flush({"users": list(rows)}, {"User(1,)": attributes})


def passed(*flushes):
    return Record(sessions=1, flushes=list(flushes))


def failed():
    return Record("failed", TRACEBACK, sessions=1)


def compare(plain, library):
    comparison = Comparison()
    comparison.add({TEST: plain}, {TEST: library})
    return comparison


@pytest.fixture
def read(tmp_path):
    def read_text(text):
        (tmp_path / "expected.toml").write_text(text)
        return read_expectations(tmp_path / "expected.toml")

    return read_text


@pytest.mark.parametrize(
    ("library", "summary"),
    [
        (failed(), "sqlalchemy.exc.DataError: too long"),
        (Record("skipped"), "skipped"),
        (passed(flush("(1,b)", name="a")), "the rows differ after flush 1"),
        (passed(flush("(1,a)", name="b")), "User(1,).name is b instead of a after flush 1"),
        (passed(), "0 flushes have written instead of 1"),
        (passed(flush("(1,a)"), flush()), "2 flushes have written instead of 1"),
    ],
)
def test_comparison_describes_a_difference(library, summary):
    assert find_difference(passed(flush("(1,a)", name="a")), library).summary == summary


@pytest.mark.parametrize(
    "flushes",
    [[flush("(1,a)", name="a")], [flush("(1,a)", id="1")], [flush("(1,a)"), flush("(1,a)")]],
    ids=["equal", "other attributes are loaded", "a flush writes nothing"],
)
def test_comparison_accepts_the_same_rows_and_values(flushes):
    assert find_difference(passed(flush("(1,a)", name="a")), passed(*flushes)) is None


@pytest.mark.parametrize(("plain", "compared"), [(passed(), 1), (failed(), 0), (Record(sessions=0), 0)])
def test_comparison_counts_only_tests_that_pass_with_a_replaced_plain_session(plain, compared):
    comparison = compare(plain, failed())
    assert (comparison.same, comparison.compared) == (0, compared)


def test_comparison_refuses_a_test_that_the_library_has_not_run():
    with pytest.raises(SuiteError, match="not with the library"):
        Comparison().add({TEST: passed()}, {})


def test_rows_ignore_only_the_spaces_between_json_tokens(mesh_storage_url):
    prepare_template(mesh_storage_url)
    with psycopg.connect(mesh_storage_url) as connection:
        connection.execute("CREATE TABLE documents (body json, note text)")

        def describe(body, note=""):
            with connection.transaction(force_rollback=True):
                connection.execute("INSERT INTO documents VALUES (%s, %s)", [body, note])
                return describe_rows(connection.pgconn)

        assert describe(r'{"a": ["\" b", 1]}') == describe(r'{"a":["\" b",1]}')
        assert describe(r'["\" b"]') != describe(r'["\"b"]')
        assert describe("null") != describe(None)
        assert describe("1", "a b") != describe("1", "ab")


def test_records_are_read_back(tmp_path):
    records = {TEST: passed(flush("(1,a)", name="a"), Flush(None, {}))}
    write_records(tmp_path / "records.json", records)
    assert read_records(tmp_path / "records.json") == records


def test_id_does_not_depend_on_the_server():
    assert name_test(f"{FILE}::MergeTest_postgresql+psycopg_18_6::test_one") == TEST


def test_unexpected_difference_points_to_its_traceback(read, tmp_path):
    comparison = compare(passed(), failed())
    write_details(tmp_path, [FILE], comparison)
    (problem,) = list_problems(tmp_path, comparison, read(GROUP)["commit_after_flush"], [])
    details = tmp_path / "orm-test_merge.txt"
    assert problem.split("\n    ") == [
        "unexpected difference",
        f'"{TEST}",',
        "sqlalchemy.exc.DataError: too long",
        f"Details: {details}",
    ]
    assert TRACEBACK in details.read_text()


@pytest.mark.parametrize("varies", ["", "varies = true"])
def test_listed_difference_passes(read, tmp_path, varies):
    assert list_problems(tmp_path, compare(passed(), failed()), read(GROUP + varies)["as_written"], []) == []


@pytest.mark.parametrize("comparison", [compare(passed(), passed()), Comparison(compared=1)], ids=["same", "removed"])
def test_listed_test_must_differ_unless_it_varies_or_its_file_is_omitted(read, tmp_path, comparison):
    (problem,) = list_problems(tmp_path, comparison, read(GROUP)["as_written"], [])
    assert problem.startswith("no longer differs")
    assert list_problems(tmp_path, comparison, read(GROUP)["as_written"], [FILE]) == []
    assert list_problems(tmp_path, comparison, read(GROUP + "varies = true")["as_written"], []) == []


def test_run_that_compares_no_test_fails(read, tmp_path):
    (problem,) = list_problems(tmp_path, Comparison(), read("")["as_written"], [])
    assert problem.startswith("no test was compared")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (GROUP.replace("harness", "bug"), "kind"),
        (GROUP.replace("The test patches its engine.", ""), "reason"),
        (GROUP.replace("as_written", "written"), "written"),
        (GROUP + GROUP, "twice"),
        ("[[group", "not valid"),
    ],
)
def test_invalid_list_is_refused(read, text, message):
    with pytest.raises(SuiteError, match=message):
        read(text)


def test_list_of_the_project_is_valid():
    assert read_expectations(EXPECTED_DIFFERENCES).keys() == RUNS.keys()


def test_selection_leaves_out_a_run_without_the_file_and_refuses_an_unknown_file(tmp_path):
    (tmp_path / "test/orm").mkdir(parents=True)
    for name in ("merge", "query"):
        (tmp_path / f"test/orm/test_{name}.py").touch()
    both = Run("both", (("orm", "*"),), commits=False)
    query = Run("query", (("orm", "query"),), commits=True)
    assert select_files(tmp_path, [both, query], [FILE]) == {both: [FILE]}
    with pytest.raises(SuiteError, match="matches no file"):
        select_files(tmp_path, [both, query], [FILE, "test/orm/test_other.py"])
    with pytest.raises(SuiteError, match="has no test/orm/test_unitofwork"):
        select_files(tmp_path, [AS_WRITTEN], [])


@pytest.mark.heavy
@pytest.mark.parametrize("status", [0, 1, 3])
def test_process_that_dies_is_not_replaced_by_earlier_records(mesh_storage_databases, tmp_path, status):
    (tmp_path / "conftest.py").write_text(f"import os\nos._exit({status})\n")
    (tmp_path / "as_written").mkdir()
    write_records(tmp_path / "as_written/orm-test_merge.library.json", {TEST: passed()})
    runner = BatchRunner(tmp_path, tmp_path, mesh_storage_databases)
    with pytest.raises(SuiteError, match=f"did not finish, and ended with status {status}"):
        runner.run_with_library(Batch(AS_WRITTEN, (FILE,)))
