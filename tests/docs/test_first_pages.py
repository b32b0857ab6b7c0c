"""Follow the manual's first five pages, as a newcomer would, up to a passing run of pytest."""

import re
from itertools import pairwise
from pathlib import Path

import pytest

from tests.docs.conftest import DOCS, ROOT, run
from tests.docs.test_documents import BLOCKS, Block, check_output, save_program, section

PAGES = ["installation.md", "meshes.md", "transactions.md", "application-models.md", "deploying.md"]
STEPS = [block for page in PAGES for block in BLOCKS if block.document == page and "project" in block.options]
PROGRAMS = {"try_alerts.py", "main.py"}
"""The files that the reader runs. The others are imported."""
CONCURRENT_CHANGE = """
import pytest

from app.models import Alert
from mesh_storage import ConflictError, Node


def test_example_model_detects_a_concurrent_change(mesh_storage):
    node = mesh_storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    alerts = mesh_storage.repository(Alert)
    alerts.add(Alert(node_id=node.id, text="disk full"))
    first = alerts.first()
    second = alerts.first()
    first.assignee = "ada"
    second.assignee = "grace"
    alerts.update(first)
    with pytest.raises(ConflictError):
        alerts.update(second)
"""


def follow(step: Block, project: Path) -> str:
    """Do what a block asks of the reader, and return the output."""
    if step.language == "console":
        status, said = run("bash", "-euc", step.text, cwd=project)
    else:
        if step.text.startswith("# "):
            (project / step.text.splitlines()[0].removeprefix("# ")).parent.mkdir(exist_ok=True)
            path = save_program(step, project)
        else:
            path = project / "try_alerts.py"
            path.write_text(path.read_text() + step.text)
        if path.name not in PROGRAMS:
            return ""
        status, said = run("python", path.name, cwd=project)
    assert status == 0, f"{step}\n{said}"
    return said


@pytest.mark.heavy
@pytest.mark.timeout(400)  # Most steps start a PostgreSQL server.
@pytest.mark.guarantee(name="manual")
def test_first_pages_lead_to_a_passing_test(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MESH_STORAGE_URL", raising=False)
    (tmp_path / "test_versions.py").write_text(CONCURRENT_CHANGE)  # The reader's run of pytest also collects this.
    said = ""
    for step in STEPS:
        said = follow(step, tmp_path)
        check_output(step, said)
    assert "2 passed" in said

    (layout,) = [block for block in BLOCKS if block.document == "deploying.md" and block.text.startswith(".env")]
    for line in layout.text.splitlines():
        assert (tmp_path / line.split()[0]).exists(), line


def test_project_blocks_are_only_on_the_first_pages() -> None:
    assert {block.document for block in BLOCKS if "project" in block.options} <= set(PAGES)


def test_first_pages_each_end_with_a_link_to_the_next() -> None:
    for page, following in pairwise(PAGES):
        assert f"]({following})" in section(page, "Next"), page


def test_indexes_list_the_first_pages_in_order() -> None:
    assert re.findall(r"^\d\. \[.*?\]\((.*?)\)", (DOCS / "README.md").read_text(), re.MULTILINE) == PAGES
    assert re.findall(r"- \d\. .*: (.*)", (ROOT / "properdocs.yml").read_text()) == PAGES
    assert re.findall(r"\d\. \[.*?\]\(docs/(.*?)\)", (ROOT / "README.md").read_text()) == PAGES


@pytest.mark.parametrize("page", [*PAGES, "guide.md", "../README.md"])
def test_first_pages_define_no_second_declarative_base(page: str) -> None:
    assert "DeclarativeBase" not in (DOCS / page).read_text()
