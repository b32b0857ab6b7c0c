"""Run the dependency-sensitive tests with the lowest and the newest dependency versions that pyproject.toml allows.

python tools/test_versions.py [lowest] [newest] [-- tests to run instead of the default set]

Each set of versions has a virtual environment in build/versions, where only changed packages are reinstalled.
"""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parent.parent
HOME = ROOT / "build" / "versions"
RESOLUTIONS = {"lowest": "lowest-direct", "newest": "highest"}
TESTS = (
    "tests/test_dependencies.py",
    "tests/test_dependency_fallbacks.py",
    "tests/testing/test_factories.py",
    "tests/features/cache/test_optional_dependency.py",
    "tests/existing_application",
    "tests/postgres/test_engine_events.py",
    "tests/unit_of_work/test_connection_failures.py",
    "tests/unit_of_work/test_session_and_repositories.py",
    "tests/unit_of_work/test_unit_of_work.py",
    "tests/unit_of_work/tracking/test_cascade_mappings.py",
    "tests/models",
    "tests/mapping/test_custom_operators.py",
    "tests/mapping/test_common_calls.py",
    "tests/mapping/test_session_fallback.py",
    "tests/mapping/test_session_cost.py",
    "tests/mapping/test_session_equivalence.py",
    "tests/postgres/test_large_values.py",
    "tests/postgres/test_deadline_connection.py",
    "tests/schema/test_app_alembic_environment.py",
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
    uv("pip", "compile", "--resolution", RESOLUTIONS[name], "--python", sys.executable, "--extra", "dev-tests",
       "--upgrade", "pyproject.toml", "--output-file", str(packages))  # fmt: skip
    uv("venv", "--allow-existing", "--python", sys.executable, str(home))
    python = home / "bin" / "python"
    uv("pip", "sync", "--python", str(python), str(packages))
    directory = sysconfig.get_path("purelib", vars={"base": str(home)})
    (Path(directory) / "mesh_storage.pth").write_text(f"{ROOT}\n")
    return python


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
