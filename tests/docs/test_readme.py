"""Tests that the README matches the API and the benchmarks, and that the manual's front page lists every page."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from benchmarks import readme
from benchmarks.harness.report import Report
from mesh_storage import MeshStorage, Node, NotFoundError
from mesh_storage.models.aggregates import AGGREGATES
from tests.docs.conftest import DOCS
from tests.support.helpers import message

TEXT = readme.README.read_text(encoding="utf-8")
LINK = re.compile(r"\]\(([^)]+)\)")
CODE = re.compile(r"`([^`]+)`")
CALLS = {
    repository: CODE.findall(cells) for repository, cells in re.findall(r"^\| `(\w+)`[^|]*(.*)", TEXT, re.MULTILINE)
}
"""The calls in each repository's row of the README, with the writes first."""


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


def test_readme_table_lists_every_repository() -> None:
    assert set(CALLS) == {aggregate.name for aggregate in AGGREGATES}


def test_readme_calls_store_and_read_data(mesh_storage: MeshStorage) -> None:
    node, peer = mesh_storage.nodes.add_many(Node(name=name, ip_address="10.0.0.2") for name in ("node", "peer"))
    names: dict[str, Any] = {"storage": mesh_storage, "node": node, "peer": peer}
    (imports,) = re.findall(r"`(from mesh_storage import [^`]+)`", TEXT)
    exec(imports, names)  # noqa: S102
    for repository, calls in CALLS.items():
        assert calls, repository
        for call in calls:
            source = f"storage.{repository}.{call}"
            assert eval(source, names), source  # noqa: S307


def test_readme_describes_the_calls_that_repositories_share(mesh_storage: MeshStorage) -> None:
    for name in CALLS:
        repository = getattr(mesh_storage, name)
        is_log = name == "consensus_log"
        key = 1 if is_log else "missing"
        assert repository.find(key) is None
        with pytest.raises(NotFoundError):
            repository.get(key)
        assert hasattr(repository, "delete") != is_log
        if not is_log:
            with pytest.raises(NotFoundError):
                repository.delete(key)


def test_front_page_links_to_every_page() -> None:
    linked = set(LINK.findall((DOCS / "README.md").read_text(encoding="utf-8")))
    assert {path.name for path in DOCS.glob("*.md")} - linked == {"README.md"}


def test_details_of_the_figures_match_recorded_results():
    text = readme.PERFORMANCE.read_text(encoding="utf-8")
    assert readme.update_performance(text, Report.from_json(readme.RESULTS.read_text(encoding="utf-8"))) == text


def test_maintain_deletes_an_old_stored_message_but_keeps_a_queued_one(storage):
    storage.messages.store(stored := message("stored", timestamp=1))
    storage.messages.send(queued := message("queued", timestamp=1))
    storage.maintain(messages_older_than=86400)
    assert [*storage.messages.get_many([stored.id, queued.id])] == [queued.id]
