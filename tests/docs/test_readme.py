"""Tests that the README stays short and current, and that the manual's front page lists every page."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from benchmarks import readme
from benchmarks.harness.report import Report
from tests.docs.conftest import DOCS

TEXT = readme.README.read_text(encoding="utf-8")
LINK = re.compile(r"\]\(([^)]+)\)")


def test_readme_figures_match_recorded_results(tmp_path: Path) -> None:
    stale = re.sub(r"[\d,]+ per second", "1 per second", TEXT)
    assert stale != TEXT
    page = tmp_path / "README.md"
    page.write_text(stale, encoding="utf-8")
    readme.main(["--page", str(page)])
    assert page.read_text(encoding="utf-8") == TEXT, "run python -m benchmarks.readme"


@pytest.mark.parametrize(("report", "message"), [(Report(), "there is no result"), (Report(quick=True), "^2$")])
def test_readme_command_rejects_incomplete_and_quick_runs(report: Report, message: str, tmp_path: Path) -> None:
    page = Path(shutil.copy(readme.README, tmp_path))
    results = tmp_path / "results.json"
    results.write_text(report.json())
    with pytest.raises(SystemExit, match=message):
        readme.main([str(results), "--page", str(page)])
    assert page.read_text(encoding="utf-8") == TEXT


def test_readme_has_at_most_25_links() -> None:
    assert len(LINK.findall(TEXT)) <= 25


def test_front_page_links_to_every_page() -> None:
    linked = set(LINK.findall((DOCS / "README.md").read_text(encoding="utf-8")))
    assert {path.name for path in DOCS.glob("*.md")} - linked == {"README.md"}
