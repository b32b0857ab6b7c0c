"""Tests that the API reference is complete, and that the documentation site builds strictly and works offline."""

import inspect
import re
import shutil
from pathlib import Path
from types import ModuleType
from typing import Any, TypeVar

import pytest
from factory import Factory

import mesh_storage
from mesh_storage import Settings, backup, schema, testing
from mesh_storage.models import Base
from mesh_storage.sync import repositories
from tests.docs.conftest import DOCS, ROOT, run

MANIFEST_INTERNALS = {"model_config", "ours", "tool_major", "verify_files", "write"}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("site")
    status, said = run("properdocs", "build", "--strict", "--site-dir", made)
    assert status == 0, said
    return made


def public(package: ModuleType) -> dict[str, Any]:
    """Return the public objects of a package: its `__all__`, or else the names it defines without an underscore."""
    names = getattr(package, "__all__", None) or [
        name
        for name, thing in vars(package).items()
        if getattr(thing, "__module__", None) == package.__name__ and not isinstance(thing, TypeVar)
    ]
    return {name: getattr(package, name) for name in names if not name.startswith("_")}


@pytest.mark.parametrize("package", [mesh_storage, repositories, schema, backup, testing])
def test_api_reference_covers_every_public_name_and_method(package: ModuleType) -> None:
    text = "".join(path.read_text() for path in (DOCS / "reference").iterdir())
    sections = {each.split()[0]: each for each in re.split(r"^## ", text, flags=re.MULTILINE)}
    names = public(package)
    assert len(names) > 4
    for name, thing in names.items():
        assert name == "JOBS" or re.search(rf"\b{name}\b", text), name
        if inspect.isclass(thing) and not issubclass(thing, (Base, Settings, Factory, Exception)):
            owners = [owner for owner in thing.__mro__ if owner.__module__.startswith("mesh_storage")]
            members = {member for owner in owners for member in vars(owner) if not member.startswith("_")}
            internal = MANIFEST_INTERNALS if name == "Manifest" else {"fence", "maintenance", "term"}
            assert {each for each in members if each not in sections[name]} <= internal, name


@pytest.mark.heavy
@pytest.mark.guarantee(name="manual")
def test_api_reference_examples_run(redis_url: str, tmp_path: Path) -> None:
    status, said = run("python", ROOT / "examples/calls.py", cwd=tmp_path, REDIS_URL=redis_url)
    assert status == 0, said


def test_docs_site_loads_no_external_resources(site: Path) -> None:
    for page in site.rglob("*.html"):
        loaded = re.findall(r"<(?:script|img|link|iframe)\b[^>]*?\b(?:src|href)=\"([^\"]*)\"", page.read_text())
        assert loaded
        assert [address for address in loaded if "//" in address] == []


def test_docs_site_renders_all_fenced_code_blocks(site: Path) -> None:
    assert [page.name for page in site.rglob("*.html") if "```" in page.read_text()] == []


@pytest.mark.heavy
def test_strict_docs_build_fails_on_broken_links_and_unlisted_pages(tmp_path: Path) -> None:
    project = tmp_path / "project"
    project.mkdir()
    for name in (
        "tools",
        "mesh_storage",
        "alembic",
        "benchmarks",
        "examples",
        "README.md",
        "CHANGELOG.md",
        "SECURITY.md",
        "properdocs.yml",
    ):
        (project / name).symlink_to(ROOT / name)
    shutil.copytree(DOCS, project / "docs")
    page = project / "docs/errors.md"
    page.write_text(page.read_text() + "\n[a](nowhere.md) [b](schema.md#nothing) ![c](none.svg)\n")
    (project / "docs/unlisted.md").write_text("# Unlisted\n")
    status, said = run("properdocs", "build", "--strict", "--site-dir", tmp_path / "site", cwd=project)
    assert status != 0
    assert "Aborted with 4 warnings in strict mode!" in said
    for named in ("nowhere.md", "#nothing", "none.svg", "unlisted.md"):
        assert named in said


def test_docs_site_includes_its_stylesheet(site: Path) -> None:
    assert (site / "site.css").is_file()
    assert 'href="../site.css"' in (site / "reference/models.html").read_text()
