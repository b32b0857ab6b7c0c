"""Time the selection of 100 nodes by label, with small and large node tables.

python -m benchmarks.labels [--sizes 10000 1000000]

Each statement first runs with a label that half of the nodes have, which tempts the server to keep a generic plan.
"""

from __future__ import annotations

import argparse
import timeit
from collections.abc import Callable
from functools import partial

from sqlalchemy import text

from benchmarks import markdown
from benchmarks.nodes import PART, ROUNDS, SIZES
from mesh_storage import MeshStorage

CALLS: dict[str, Callable[[MeshStorage, str], object]] = {
    "list": lambda storage, selector: storage.nodes.list(selector=selector),
    "count": lambda storage, selector: storage.nodes.count(selector=selector),
    "page": lambda storage, selector: storage.nodes.page(selector=selector),
    "first": lambda storage, selector: storage.nodes.first(selector=selector),
    "with_state": lambda storage, selector: next(storage.nodes.with_state(selector=selector)),
}
_NODES = """
    INSERT INTO nodes (node_id, node_name, ip_address, mesh_labels)
    SELECT 'node_' || lpad(n::text, 26, '0'), 'gw-' || n, '::1',
        jsonb_build_object('site', 's' || n % :sites, 'role', 'r' || n % 2)
    FROM generate_series(CAST(:first AS int), CAST(:last AS int)) AS n
"""


def fill(storage: MeshStorage, size: int) -> None:
    """Add nodes so that the 100 nodes of each site are spread over the whole table."""
    for first in range(1, size + 1, PART):
        with storage.begin() as uow:
            numbers = {"first": first, "last": min(first + PART - 1, size), "sites": size // 100}
            uow.session.execute(text(_NODES), numbers)
    with storage.begin() as uow:
        uow.session.execute(text("ANALYZE nodes"))


def time_best(work: Callable[[], object]) -> float:
    """Return the milliseconds of the fastest of `ROUNDS` calls."""
    return 1000 * min(timeit.repeat(work, number=1, repeat=ROUNDS))


def measure(size: int) -> list[str]:
    """Return the milliseconds of each call, for the median and the slowest of 50 sites."""
    cells: list[str] = []
    with MeshStorage.open("memory:") as storage:
        fill(storage, size)
        for name, call in CALLS.items():
            if name != "list":  # Listing half of a million nodes repeatedly would take too long.
                time_best(partial(call, storage, "role=r0"))
            sites = range(min(50, size // 100))
            times = sorted(time_best(partial(call, storage, f"site=s{site}")) for site in sites)
            cells.append(f"{times[len(times) // 2]:.1f} / {times[-1]:.1f}")
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description="Time label selectors.")
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, help="node counts")
    rows = [[f"{size:,}", *measure(size)] for size in parser.parse_args().sizes]
    print(markdown.table(["Nodes", *(f"`{name}`" for name in CALLS)], rows))


if __name__ == "__main__":
    main()
