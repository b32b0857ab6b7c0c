"""Time the first and the thousandth (or last) page of node listings, with small and large node tables.

The benchmark fills a bundled server that runs in RAM.
"""

import itertools
import time
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import md5
from statistics import median
from typing import Any

from sqlalchemy import text

from benchmarks.harness import markdown
from mesh_storage import MeshStorage, UnitOfWork

Listings = dict[str, dict[str, list[float]]]
"""The times in milliseconds, by node count (formatted with thousands separators) and then by listing."""

REGION = f"region_{0:026}"
LISTS: dict[str, dict[str, Any]] = {
    "all, by id": {},
    "all, by name": {"order_by": "name"},
    "all, by creation": {"order_by": "created"},
    "one status of four": {"status": "STATUS_B"},
    "two statuses": {"status": ["STATUS_B", "STATUS_C"]},
    "a rare status, by creation": {"status": "STATUS_RARE", "order_by": "created"},
    "a common label": {"selector": "role=r0"},
    "a rare label": {"selector": "site=s7"},
    "a region, by name": {"region_id": REGION, "order_by": "name"},
    "a substring of every tenth name, by name": {"name_contains": "ab", "order_by": "name"},
    "a substring of one name, by name": {
        "name_contains": md5(b"9999", usedforsecurity=False).hexdigest(),
        "order_by": "name",
    },
    "all, by last heartbeat": {"order_by": "last_seen"},
    "all, by last heartbeat, newest first": {"order_by": "-last_seen"},
}
SIZES = (10_000, 1_000_000)
ROUNDS = 7
PART = 100_000
_NODES = """
    INSERT INTO nodes (node_id, node_name, ip_address, created, status, region_id, mesh_labels)
    SELECT 'node_' || lpad(n::text, 26, '0'), concat('gw-', md5(n::text)), '::1',
        timestamptz '2024-01-01' + n * interval '1 s',
        'STATUS_' || CASE WHEN n % 10000 = 0 THEN 'RARE' ELSE chr(65 + n % 4) END, CASE n % 10 WHEN 0 THEN :region END,
        jsonb_build_object('site', 's' || n % 10000, 'role', 'r' || n % 2)
    FROM generate_series(CAST(:first AS int), CAST(:last AS int)) AS n
"""
_STATES = """
    INSERT INTO mesh_node_state (node_id, state, updated_at)
    SELECT 'node_' || lpad(n::text, 26, '0'), '{"status": "up"}', now() - n * 7919 % 100000 * interval '1 s'
    FROM generate_series(CAST(:first AS bigint), CAST(:last AS bigint)) AS n
"""


def fill(storage: MeshStorage, first: int, last: int) -> None:
    """Add nodes with their states."""
    for start in range(first, last + 1, PART):
        numbers = {"first": start, "last": min(start + PART - 1, last)}
        with storage.begin() as uow:
            uow.session.execute(text(_NODES), {**numbers, "region": REGION})
            uow.session.execute(text(_STATES), numbers)
    with storage.begin() as uow:
        uow.session.execute(text("ANALYZE"))


def milliseconds(work: Callable[[], object]) -> float:
    """Return the median time in milliseconds over `ROUNDS` calls of `work`."""
    times: list[float] = []
    for _ in range(ROUNDS):
        started = time.perf_counter()
        work()
        times.append(1000 * (time.perf_counter() - started))
    return median(times)


def measure(uow: UnitOfWork, arguments: dict[str, Any]) -> tuple[float, float]:
    """Return the times to fetch the first page of a listing and its thousandth page (or last page, if shorter)."""
    first = milliseconds(lambda: uow.nodes.page(**arguments))
    after = None
    remaining = 99_900
    while remaining:
        page = uow.nodes.page(**arguments, after=after, limit=min(remaining, 10_000))
        if page.next is None:
            break
        after = page.next
        remaining = remaining - len(page.items)
    return first, milliseconds(lambda: uow.nodes.page(**arguments, after=after))


def measure_listings(sizes: Sequence[int]) -> Listings:
    """Time every listing and `mark_lost` at each of the ascending node counts."""
    found: Listings = {}
    with MeshStorage.open("memory:") as storage:
        for before, size in itertools.pairwise([0, *sizes]):
            fill(storage, before + 1, size)
            with storage.begin() as uow:
                times = {name: list(measure(uow, arguments)) for name, arguments in LISTS.items()}
                times["`mark_lost`, when no node is lost"] = [milliseconds(partial(uow.node_states.mark_lost, 10**6))]
            found[f"{size:,}"] = times
    return found


def table(listings: Listings) -> str:
    """Return the times in milliseconds as a Markdown table."""
    rows = [
        [name, *(" / ".join(f"{each:.1f}" for each in times[name]) for times in listings.values())]
        for name in next(iter(listings.values()))
    ]
    return markdown.table(["Filter and sort order", *(f"{size} nodes" for size in listings)], rows)
