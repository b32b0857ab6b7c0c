"""Run the tests on pairs of a Python version and a PostgreSQL version, which together cover all supported versions.

python -m tools.test_pairs [PYTHON:POSTGRESQL ...] [-- pytest arguments]

Each Python version gets a virtual environment in build/pairs. A version that is not on this machine is installed from
conda-forge into build/programs, if micromamba, mamba or conda is available.
"""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.test_matrix import DOWNLOADS, ROOT, find

# conda-forge has no PostgreSQL 19 yet, so it is tested only where it is installed.
PAIRS = ("3.11:18", "3.12:17", "3.13:16", "3.14:15", "3.15:19" if find("19") else "3.15:18")


def install(package: str, version: str) -> Path:
    """Install a version of `python` or `postgresql` unless an earlier run did, and return its binary directory."""
    prefix = DOWNLOADS / f"{package}-{version}"
    marker = prefix / ".installed"
    if not marker.exists():
        installer = shutil.which("micromamba") or shutil.which("mamba") or shutil.which("conda")
        if installer is None:
            raise FileNotFoundError(f"{package} {version} was not found: install it, or put micromamba on PATH")
        shutil.rmtree(prefix, ignore_errors=True)  # An earlier installation may have been interrupted.
        options = ["--yes", "--quiet", "--override-channels", "--channel", "conda-forge"]
        subprocess.run([installer, "create", *options, "--prefix", prefix, f"{package}={version}"], check=True)
        marker.touch()
    return prefix / "bin"


def provide_python(version: str) -> Path:
    """Return the interpreter of a Python version."""
    found = shutil.which(f"python{version}")
    # A version manager also puts commands on PATH for versions that are not selected, and those commands fail.
    if found and subprocess.run([found, "-c", "import ensurepip"], capture_output=True, check=False).returncode == 0:
        return Path(found)
    return install("python", version) / "python"


def run_pair(pair: str, pytest_arguments: Sequence[str]) -> str:
    """Run the tests on one pair, and describe the result."""
    python, postgresql = pair.split(":")
    environment = Path("build", "pairs", python)
    try:
        if find(postgresql) is None:
            install("postgresql", postgresql)
        interpreter = provide_python(python)
        subprocess.run(["make", "install", f"VENV={environment}", f"PYTHON={interpreter}"], cwd=ROOT, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError) as error:
        return f"failed ({error})"
    command = [str(ROOT / environment / "bin/python"), "tools/test_matrix.py", "--require", postgresql]
    tests = subprocess.run([*command, "--", *pytest_arguments], cwd=ROOT, check=False)
    return "failed" if tests.returncode else "passed"


def main(arguments: Sequence[str]) -> int:
    own_end = arguments.index("--") if "--" in arguments else len(arguments)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pairs", nargs="*", metavar="PYTHON:POSTGRESQL", help=f"default: {' '.join(PAIRS)}")
    pairs = parser.parse_args(arguments[:own_end]).pairs or PAIRS
    for pair in pairs:
        if not re.fullmatch(r"3\.\d+:\d+", pair):
            parser.error(f"{pair} is not a pair of versions, such as {PAIRS[0]}")
    results = {pair: run_pair(pair, arguments[own_end + 1 :]) for pair in pairs}
    for pair, result in results.items():
        print(f"Python {pair.replace(':', ' with PostgreSQL ')}: {result}")
    return int(any(result != "passed" for result in results.values()))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
