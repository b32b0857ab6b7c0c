"""Report a run's differences, and decide whether it passes."""

import json
from collections.abc import Collection
from pathlib import Path

from tools.sqlalchemy_suite.comparison import Comparison
from tools.sqlalchemy_suite.expected import Expectations, find_file
from tools.sqlalchemy_suite.runs import name_output


def write_details(folder: Path, files: Collection[str], comparison: Comparison) -> None:
    """Write the details of all differences, whether or not they are expected, with one report for each test file."""
    for file in files:
        sections = [
            f"== {test}\n{difference.summary}\n\n{difference.details}\n\n"
            for test, difference in comparison.differences.items()
            if find_file(test) == file
        ]
        name_output(folder, file, "txt").write_text("".join(sections), "utf-8")


def list_problems(
    folder: Path, comparison: Comparison, expectations: Expectations, omitted_files: Collection[str]
) -> list[str]:
    """Describe each reason why a run fails. The ids are quoted, so that they can be pasted into the list."""
    problems = []
    if not comparison.compared:
        problems.append(f"no test was compared; see the logs in {folder}")
    for test in expectations.list_unexpected(comparison.differences):
        summary = comparison.differences[test].summary
        details = name_output(folder, find_file(test), "txt")
        problems.append(f"unexpected difference\n    {_quote(test)},\n    {summary}\n    Details: {details}")
    outdated = expectations.list_outdated(comparison.differences, omitted_files)
    problems += [f"no longer differs, so remove it from the list\n    {_quote(test)}," for test in outdated]
    return problems


def _quote(test: str) -> str:
    return json.dumps(test, ensure_ascii=False)
