"""Run the tests on the Citus cluster at CITUS_URL, or on a temporary coordinator with two workers.

python -m tools.test_citus [--mode coordinator|direct] [pytest arguments]
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Sequence

import pytest

from tools.citus_cluster import ClusterError, find_citus, list_servers
from tools.test_matrix import ROOT

TESTS = {
    "coordinator": (
        "tests/citus",
        "tests/repositories",
        "tests/queue",
        "tests/nodes",
        "tests/kv",
        "tests/raft/test_consensus_log.py",
        "tests/raft/test_races.py",
        "tests/raft/test_store.py",
    ),
    # `citus_direct` does not affect units of work, consumers or the coordinator's tables.
    "direct": (
        "tests/citus",
        "tests/queue/test_rollouts.py",
        "tests/nodes/test_shared_names.py",
    ),
}
# The asyncio variants of the repository tests send the same SQL as the sync variants.
VARIANTS = ("-k", "real_cluster or not (heavy or asyncio)")


def select_cluster() -> dict[str, str]:
    """Return the environment variable that tells the fixtures which cluster to use or to start."""
    if not (url := os.environ.get("CITUS_URL")):
        return {"CITUS_BIN": str(find_citus())}
    _, *workers = list_servers(url)
    if len(workers) < 2:
        raise ClusterError("the cluster at CITUS_URL has fewer than two workers; run: SELECT citus_add_node(...)")
    return {"CITUS_URL": url}


def run_tests(mode: str, cluster: dict[str, str], arguments: Sequence[str]) -> int:
    """Run pytest in one mode, and return its exit status."""
    print(f"Running the Citus tests in {mode} mode.", flush=True)
    environment = {**os.environ, **cluster, "MESH_STORAGE_TEST_DISTRIBUTE": "1"}
    # The default mode leaves the variable unset, so that it tests the setting's default.
    environment.pop("MESH_STORAGE_CITUS_DIRECT", None)
    if mode == "direct":
        environment["MESH_STORAGE_CITUS_DIRECT"] = "true"
    # Citus distributes only one database of a cluster at a time. Each test process starts its own temporary cluster.
    options = [] if "CITUS_URL" in cluster else ["-n", "2", "--dist", "loadfile"]
    if mode == "coordinator":
        options.append("--deselect=tests/citus/test_direct")  # These tests choose their own settings.
    tests = arguments or (*TESTS[mode], *VARIANTS)
    return subprocess.call([sys.executable, "-m", "pytest", *options, *tests], cwd=ROOT, env=environment)


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--mode", choices=TESTS, help="default: both")
    options, for_pytest = parser.parse_known_args(arguments)
    try:
        cluster = select_cluster()
    except ClusterError as error:
        print(f"Cannot run the Citus tests: {error}", file=sys.stderr)
        return 1
    result: int = pytest.ExitCode.NO_TESTS_COLLECTED
    for mode in [options.mode] if options.mode else TESTS:
        status = run_tests(mode, cluster, for_pytest)
        if status == pytest.ExitCode.OK:
            result = status
        elif status != pytest.ExitCode.NO_TESTS_COLLECTED:  # The selected tests may all belong to the other mode.
            return status
    return result


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
