"""Check that the smaller lock files are subsets of requirements.lock. `make lock` regenerates them."""

import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def read_pins(filename: str) -> dict[str, set[str]]:
    """Map each `name==version` in a lock file to its hashes."""
    lines = (ROOT / "tools" / filename).read_text(encoding="utf-8").replace("\\\n", " ").splitlines()
    entries = [line.split() for line in lines if line.strip() and not line.lstrip().startswith("#")]
    return {pin: {word for word in words if word.startswith("--hash=")} for pin, *words in entries}


def package_names(requirements: Iterable[object]) -> set[str]:
    """Return the normalized package names, skipping `include-group` entries."""
    return {canonicalize_name(Requirement(entry).name) for entry in requirements if isinstance(entry, str)}


@pytest.mark.parametrize("filename", ["requirements-demo.lock", "requirements-test.lock"])
def test_small_lock_has_same_versions_and_hashes_as_full_lock(filename: str) -> None:
    full = read_pins("requirements.lock")
    assert [pin for pin, hashes in read_pins(filename).items() if not hashes or hashes != full.get(pin)] == []


def test_demo_lock_contains_library_and_demo_dependencies() -> None:
    project = PYPROJECT["project"]
    required = [*project["dependencies"], *project["optional-dependencies"]["embedded"], "psycopg-binary", "networkx"]
    assert package_names(required) <= package_names(read_pins("requirements-demo.lock"))


def test_demo_lock_contains_no_development_tools() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]
    development = package_names([*extras["dev"], *extras["dev-core"], *extras["dev-tests"]])
    assert development.isdisjoint(package_names(read_pins("requirements-demo.lock")))
