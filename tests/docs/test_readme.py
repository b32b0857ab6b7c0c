"""Tests that the README matches the API and the benchmarks, and that the manual's front page lists every page."""

import asyncio
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from benchmarks import readme
from benchmarks.harness.report import Report
from mesh_storage import Mesh, MeshStorage, Node, NotFoundError, Route
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.models.aggregates import AGGREGATES
from tests.docs.conftest import DOCS, run
from tests.support.helpers import ids, message, node

TEXT = readme.README.read_text(encoding="utf-8")
LINK = re.compile(r"\]\(([^)]+)\)")
CODE = re.compile(r"`([^`]+)`")
CALLS = {
    repository: CODE.findall(cells) for repository, cells in re.findall(r"^\| `(\w+)`[^|]*(.*)", TEXT, re.MULTILINE)
}
"""The calls in each repository's row of the README, with the writes first."""
REPORT_METRICS = """
import sys
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider, export
from mesh_storage import MeshStorage, Telemetry

metrics.set_meter_provider(MeterProvider([reader := export.InMemoryMetricReader()]))
url = sys.argv[1]
{}
storage.nodes.count()
print(reader.get_metrics_data())
storage.close()
"""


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


def find_feature_code(extra):
    (cell,) = re.findall(rf"^\| \[.* \| `{extra}` \| (.*) \|$", TEXT, re.MULTILINE)
    return CODE.findall(cell)


def test_readme_line_opens_an_async_storage(storage, mesh_storage_url):
    added = storage.nodes.add(node())
    (line,) = find_feature_code("async")
    names = {"AsyncMeshStorage": AsyncMeshStorage, "url": mesh_storage_url}
    exec(f"async def main():\n    {line.replace('await', 'return await')}", names)  # noqa: S102
    assert ids(asyncio.run(names["main"]())) == [added.id]


def test_readme_line_reports_to_the_global_meter_provider(mesh_storage_url):
    (line,) = find_feature_code("otel")
    status, said = run("python", "-c", REPORT_METRICS.format(line), mesh_storage_url)
    assert status == 0, said
    assert "nodes.count" in said


def test_readme_line_reads_from_redis(storage, redis_url):
    create, read = find_feature_code("redis")
    names = {"storage": storage, "node": storage.nodes.add(node())}
    exec(create.replace("redis://localhost", redis_url), names)  # noqa: S102
    assert eval(read, names).id == names["node"].id  # noqa: S307


@pytest.mark.parametrize("allow_join", [False, True])
def test_protected_mesh_admits_its_key_only_with_allow_join(storage, allow_join):
    mesh = storage.meshes.add(Mesh(name="office", allow_join=allow_join))
    storage.meshes.set_join_key(mesh.id, "secret")
    assert [storage.meshes.admits(mesh.id, key) for key in ("secret", "a guess")] == [allow_join, False]


def test_for_node_omits_incoming_routes_by_default(storage):
    hub, edge = storage.nodes.add_many([node("hub"), node("edge")])
    incoming, two_way = storage.routes.add_many(
        Route(source_node_id=edge.id, target_node_id=hub.id, bidirectional=is_two_way) for is_two_way in (False, True)
    )
    assert ids(storage.routes.for_node(hub.id)) == [two_way.id]
    assert set(ids(storage.routes.for_node(hub.id, direction="both"))) == {incoming.id, two_way.id}


def test_front_page_links_to_every_page() -> None:
    linked = set(LINK.findall((DOCS / "README.md").read_text(encoding="utf-8")))
    assert {path.name for path in DOCS.glob("*.md")} - linked == {"README.md"}


def test_details_of_the_figures_match_recorded_results():
    text = readme.PERFORMANCE.read_text(encoding="utf-8")
    assert readme.update_performance(text, Report.from_json(readme.RESULTS.read_text(encoding="utf-8"))) == text


def test_maintain_deletes_an_old_stored_message_but_keeps_a_queued_one(storage, raw):
    storage.messages.store(stored := message("stored", timestamp=1))
    storage.messages.send(queued := message("queued", timestamp=1))
    raw.execute("UPDATE mesh_messages SET created_at = '2001-01-01'")
    storage.maintain(messages_older_than=86400)
    assert [*storage.messages.get_many([stored.id, queued.id])] == [queued.id]
