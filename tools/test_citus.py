"""Run the tests on the Citus cluster at CITUS_URL, or on a temporary coordinator with two workers.

python -m tools.test_citus [pytest arguments]
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence

from tools.citus_cluster import ClusterError, find_citus, list_servers
from tools.test_matrix import ROOT

# The asyncio variants of the repository tests send the same SQL as the sync variants.
TESTS = (
    *("tests/citus", "tests/repositories", "tests/messaging", "tests/nodes", "tests/kv"),
    *("-k", "real_cluster or not (slow or asyncio)"),
)


def select_cluster() -> dict[str, str]:
    """Return the environment variable that tells the fixtures which cluster to use or to start."""
    if not (url := os.environ.get("CITUS_URL")):
        return {"CITUS_BIN": str(find_citus())}
    _, *workers = list_servers(url)
    if len(workers) < 2:
        raise ClusterError("the cluster at CITUS_URL has fewer than two workers; run: SELECT citus_add_node(...)")
    return {"CITUS_URL": url}


def main(arguments: Sequence[str]) -> int:
    try:
        environment = {**os.environ, **select_cluster(), "MESH_STORAGE_TEST_DISTRIBUTE": "1"}
    except ClusterError as error:
        print(f"Cannot run the Citus tests: {error}", file=sys.stderr)
        return 1
    # Citus distributes only one database of a cluster at a time. Each test process starts its own temporary cluster.
    processes = [] if environment.get("CITUS_URL") else ["-n", "2", "--dist", "loadfile"]
    return subprocess.call(
        [sys.executable, "-m", "pytest", *processes, *(arguments or TESTS)], cwd=ROOT, env=environment
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
