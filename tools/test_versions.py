"""Run the dependency-sensitive tests with the lowest and the newest dependency versions that pyproject.toml allows.

python tools/test_versions.py [lowest] [newest] [-- tests to run instead of the default set]

Each set of versions has a virtual environment in build/versions, where only changed packages are reinstalled.
"""

import subprocess
import sys
import sysconfig
import tomllib
from collections.abc import Iterator, Sequence
from importlib.metadata import distributions
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import NormalizedName, canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parent.parent
HOME = ROOT / "build" / "versions"
RESOLUTIONS = {"lowest": "lowest-direct", "newest": "highest"}
# By default, uv stops at the first index that has a package, although another may have a lower version.
ALL_INDEXES = ("--index-strategy", "unsafe-best-match")
TESTS = (
    "tests/test_dependencies.py",
    "tests/test_dependency_fallbacks.py",
    "tests/testing/test_factories.py",
    "tests/cache/test_optional_dependency.py",
    "tests/aio/test_session.py",
    "tests/existing_application",
    "tests/postgres/test_engine_events.py",
    "tests/unit_of_work/test_atomicity.py",
    "tests/schema/test_supplied_connections.py",
    "tests/unit_of_work/test_closed_session.py",
    "tests/unit_of_work/test_connection_failures.py",
    "tests/unit_of_work/test_repeated_writes.py",
    "tests/unit_of_work/test_rolled_back_collections.py",
    "tests/unit_of_work/test_session_and_repositories.py",
    "tests/unit_of_work/test_unit_of_work.py",
    "tests/unit_of_work/tracking/test_cascade_mappings.py",
    "tests/models",
    "tests/mapping/test_custom_operators.py",
    "tests/mapping/test_common_calls.py",
    "tests/mapping/test_session_fallback.py",
    "tests/mapping/test_session_cost.py",
    "tests/mapping/test_session_equivalence.py",
    "tests/mapping/test_shared_defaults.py",
    "tests/postgres/test_large_values.py",
    "tests/postgres/test_deadline_connection.py",
    "tests/schema/test_app_alembic_environment.py",
    "tests/schema/test_async_connections.py",
    "tests/settings/test_plain_secrets.py",
    "tests/telemetry/test_operations.py",
    "tests/ecosystem/test_third_party_tools.py",
    "tests/postgres/embedded/test_hostile_environment.py::test_embedded_server_ignores_and_preserves_libpq_environment_variables",
    "tests/postgres/embedded/test_hostile_environment.py::test_pgservice_connection_works_alongside_embedded_server",
    "tests/postgres/test_connecting.py::test_connect_skips_unresponsive_host_and_tries_it_last_next_time",
)


def prepare(name: str) -> Path:
    """Create or update the virtual environment for `lowest` or `newest`, and return its Python executable."""
    home = HOME / name
    packages = HOME / f"{name}.txt"
    overrides = HOME / "overrides.txt"
    HOME.mkdir(parents=True, exist_ok=True)
    # The extra `testing` supports an older pytest than `make test`, which selects tests by a marker's arguments.
    overrides.write_text("pytest>=8\n")
    uv("pip", "compile", "--resolution", RESOLUTIONS[name], "--python", sys.executable, "--extra", "dev-tests",
       "--upgrade", "--overrides", str(overrides), "pyproject.toml", "--output-file", str(packages),
       *ALL_INDEXES)  # fmt: skip
    uv("venv", "--allow-existing", "--python", sys.executable, str(home))
    python = home / "bin" / "python"
    uv("pip", "sync", "--python", str(python), str(packages), *ALL_INDEXES)
    directory = sysconfig.get_path("purelib", vars={"base": str(home)})
    (Path(directory) / "mesh_storage.pth").write_text(f"{ROOT}\n")
    if name == "lowest" and (mismatches := [*compare_with_bounds(ROOT / "pyproject.toml", Path(directory))]):
        sys.exit("\n".join(["these dependencies are not installed at their lower bounds:", *mismatches]))
    return python


def compare_with_bounds(pyproject: Path, site_packages: Path) -> Iterator[str]:
    """Describe each dependency of the library or its extras whose installed version is not its lower bound."""
    project = tomllib.loads(pyproject.read_text(encoding="utf-8"))["project"]
    declared = [*project["dependencies"]]
    for extra, requirements in project["optional-dependencies"].items():
        if extra != "dev":  # The linters and servers of this extra have no bounds, and are not installed.
            declared += requirements
    bounds: dict[NormalizedName, Version] = {}
    for requirement in map(Requirement, declared):
        name = canonicalize_name(requirement.name)
        for bound in (Version(part.version) for part in requirement.specifier if part.operator == ">="):
            bounds[name] = min(bound, bounds.get(name, bound))
    installed = {canonicalize_name(found.name): found.version for found in distributions(path=[str(site_packages)])}
    for name, bound in bounds.items():
        if name not in installed or Version(installed[name]) != bound:
            yield f"{name}: the bound is {bound}, but {installed.get(name, 'no version')} is installed"


def uv(*arguments: str) -> None:
    subprocess.run([sys.executable, "tools/install.py", "--uv", "--quiet", *arguments], cwd=ROOT, check=True)


def main(arguments: Sequence[str]) -> int:
    own_end = arguments.index("--") if "--" in arguments else len(arguments)
    names = arguments[:own_end] or tuple(RESOLUTIONS)
    tests = arguments[own_end + 1 :] or TESTS
    results: dict[str, int] = {}
    for name in names:
        python = prepare(name)
        print(f"== the {name} versions: {HOME / name}.txt", flush=True)
        options = ["-p", "no:cacheprovider", "-m", "not heavy and not variant", "-n", "2", "--dist", "worksteal"]
        results[name] = subprocess.run([python, "-m", "pytest", *options, *tests], cwd=ROOT, check=False).returncode
    for name, result in results.items():
        print(f"{name} versions: {f'failed (pytest ended with {result})' if result else 'passed'}")
    return int(any(results.values()))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
