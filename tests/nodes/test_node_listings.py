"""Tests of node listings: sort orders, filters, name search, and cursors that are tied to one query."""

import itertools
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from hashlib import blake2s
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from sqlalchemy import text

from mesh_storage import MeshStorage, Node, UnitOfWork
from mesh_storage.models.base import new_id
from mesh_storage.testing import Databases, NodeFactory
from tests.repositories.test_malformed_cursors import encoded
from tests.support import sync_api
from tests.support.helpers import ids, listed, refused

# Shared fixtures
unchanged = sync_api.unchanged
uow = sync_api.uow

ORDERS = ("id", "name", "created", "last_seen")
THEN = datetime(2024, 2, 29, 12, tzinfo=UTC)
REGION = new_id("region")


def fill(uow: UnitOfWork, count: int = 12) -> dict[str, list[Node]]:
    """Add nodes, a third of them without a heartbeat, and return a sorted list for each sort order."""
    made = [
        NodeFactory.build(
            name=f"{'xyz'[n % 3]}-{n:02}",
            created=THEN + timedelta(microseconds=n // 2),  # Each pair of nodes has the same creation time.
            status=f"STATUS_{'ABC'[n % 3]}",
            region_id=REGION if n % 2 else None,
        )
        for n in range(count)
    ]
    uow.nodes.add_many(made)
    seen = {node.id: THEN - timedelta(hours=(n * 7) % count // 2) for n, node in enumerate(made) if n % 3}
    uow.node_states.put_many(dict.fromkeys(seen))
    for node_id, at in seen.items():
        uow.session.execute(
            text("UPDATE mesh_node_state SET updated_at = :at WHERE node_id = :id"), {"at": at, "id": node_id}
        )
    never = datetime.max.replace(tzinfo=UTC)
    return {
        "id": sorted(made, key=lambda node: node.id),
        "name": sorted(made, key=lambda node: node.name),
        "created": sorted(made, key=lambda node: (node.created, node.id)),
        "last_seen": sorted(made, key=lambda node: (seen.get(node.id, never), node.id)),
    }


FILTERS: list[tuple[dict[str, Any], Callable[[Node], bool]]] = [
    ({}, lambda _: True),
    ({"status": "STATUS_A"}, lambda node: node.status == "STATUS_A"),
    ({"status": ["STATUS_C", "STATUS_A", "STATUS_A"]}, lambda node: node.status in ("STATUS_A", "STATUS_C")),
    ({"status": "a"}, lambda node: node.status == "STATUS_A"),
    ({"status": ["Status c", "A"]}, lambda node: node.status in ("STATUS_A", "STATUS_C")),
    ({"status": []}, lambda _: False),
    ({"status": "STATUS_NONE"}, lambda _: False),
    ({"status": "STATUS_A", "region_id": REGION}, lambda node: (node.status, node.region_id) == ("STATUS_A", REGION)),
    ({"status": None, "region_id": new_id("region")}, lambda _: False),
    ({"region_id": REGION}, lambda node: node.region_id == REGION),
    ({"name_contains": "X-"}, lambda node: "x-" in node.name.lower()),
    ({"name_contains": ""}, lambda _: True),
    (
        {"name_contains": "0", "status": ["STATUS_B"], "region_id": REGION},
        lambda node: "0" in node.name and node.status == "STATUS_B" and node.region_id == REGION,
    ),
]


@pytest.mark.parametrize("order_by", ORDERS)
def test_node_listing_returns_each_match_once_in_every_sort_order(uow: UnitOfWork, order_by: str) -> None:
    nodes = fill(uow)[order_by]
    for matches, predicate in FILTERS:
        arguments: dict[str, Any] = {**matches, "order_by": order_by}
        expected = ids(filter(predicate, nodes))
        assert ids(listed(uow.nodes.page, **arguments, limit=2)) == expected
        assert ids(uow.nodes.stream(**arguments, batch_size=5)) == expected
        assert uow.nodes.count(**arguments) == len(expected)


@pytest.mark.parametrize("order_by", ["created", "last_seen"])
def test_node_paging_handles_infinite_bc_and_null_timestamps(uow: UnitOfWork, order_by: str) -> None:
    times = ["-infinity", "0044-03-15 BC", "0001-01-01", "2024-01-01", "infinity", None]
    nodes = uow.nodes.add_many(NodeFactory.build_batch(4 * len(times)))
    uow.node_states.put_many(dict.fromkeys(ids(nodes)))
    for node, time in zip(nodes, times * 4, strict=True):
        for update in (
            "UPDATE nodes SET created = CAST(:time AS timestamptz) WHERE node_id = :id",
            "UPDATE mesh_node_state SET updated_at = CAST(:time AS timestamptz) WHERE node_id = :id",
        ):
            uow.session.execute(text(update), {"time": time, "id": node.id})
    found = ids(listed(uow.nodes.page, order_by=order_by, limit=1))
    assert sorted(found) == sorted(ids(nodes))
    place = {node.id: number % len(times) for number, node in enumerate(nodes)}
    assert [place[each] > 3 for each in found] == [False] * 16 + [True] * 8


def test_node_cursor_is_rejected_for_different_order_or_filters(uow: UnitOfWork) -> None:
    fill(uow)
    listings: list[dict[str, Any]] = [
        *({"order_by": order_by} for order_by in ORDERS),
        *({"status": status} for status in ("STATUS_A", ["STATUS_A", "STATUS_B"], ["STATUS_A", "STATUS_C"])),
        {"name_contains": "x"},
        {"name_contains": "-"},
        {"region_id": REGION},
    ]
    for one, other in itertools.permutations(listings, 2):
        cursor = uow.nodes.page(**one, limit=1).next
        assert cursor is not None
        with refused("after", match="after"):
            uow.nodes.page(**other, after=cursor)
    cursor = uow.nodes.page(status=["STATUS_B", "STATUS_A"], limit=1).next
    assert uow.nodes.page(status=iter(["STATUS_A", "STATUS_B", "STATUS_A"]), after=cursor, limit=9).items


@pytest.mark.parametrize("order_by", ORDERS)
def test_node_cursor_from_release_with_revision_0022_still_works(uow: UnitOfWork, order_by: Any) -> None:
    nodes = fill(uow)[order_by]
    last, statuses = nodes[2], ["STATUS_A", "STATUS_B", "STATUS_C"]
    mark = blake2s(repr((order_by, {"statuses": statuses, "name_contains": "-"})).encode(), digest_size=6).hexdigest()
    times = {
        "created": last.created,
        "last_seen": uow.node_states.find(last.id) and uow.node_states.get(last.id).updated_at,
    }
    time: Any = times.get(order_by)
    between = [(time - datetime.min.replace(tzinfo=UTC)) // timedelta(microseconds=1)] if time else []
    cursor = encoded([mark, *between, last.name if order_by == "name" else last.id])
    page = uow.nodes.page(status=statuses, name_contains="-", order_by=order_by, after=cursor)
    assert ids(page.items) == ids(nodes[3:])
    if order_by == "id":  # For this order, the current cursor is also valid in that release.
        assert uow.nodes.page(status=statuses, name_contains="-", limit=3).next == cursor


@pytest.fixture(scope="module")
def full(mesh_storage_databases: Databases) -> Iterator[MeshStorage]:
    """Yield a storage with 25,000 nodes, of which only a few have the rare statuses."""
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        with storage.begin() as uow:
            uow.session.execute(
                text("""
                    INSERT INTO nodes (node_id, node_name, ip_address, created, status)
                    SELECT 'node_' || lpad(n::text, 26, '0'), 'node-' || lpad(n::text, 5, '0'), '::1',
                        timestamptz '2024-01-01' + n * interval '1 s', 'STATUS_' || CASE WHEN n % 4000 = 0 THEN 'RARE'
                        WHEN n % 4000 = 1 THEN 'ODD' ELSE 'UP' END
                    FROM generate_series(1, 25000) AS n
                """)
            )
        yield storage


@pytest.mark.parametrize("order_by", ["id", "name", "created"])
def test_filtered_node_stream_finds_rare_matches_in_sort_order(full: MeshStorage, order_by: str) -> None:
    with full.begin(read_only=True) as uow:
        rare = [f"node-{n:05}" for n in range(4000, 25_000, 4000)]
        odd = [f"node-{n:05}" for n in range(1, 25_000, 4000)]
        for matches, expected in (
            ({"status": ["STATUS_RARE", "STATUS_ODD"]}, sorted(rare + odd)),
            ({"name_contains": "000", "status": "STATUS_RARE"}, rare),
            ({"name_contains": "-1"}, [f"node-{n}" for n in range(10_000, 20_000)]),
        ):
            arguments: dict[str, Any] = {**matches, "order_by": order_by}
            for size in (3, 2000):
                found = uow.nodes.stream(**arguments, batch_size=size)
                assert [node.name for node in itertools.islice(found, 2500)] == expected[:2500]


quick = settings(
    derandomize=True, database=None, deadline=None, max_examples=60, suppress_health_check=list(HealthCheck)
)
NAMES = ["100%", "100 percent", "a_b", "aXb", "a\\b", "ab", "Zürich", "zürich", "'; --", "%(name)s :name"]


@quick
@given(part=st.text(st.sampled_from("%_\\abXZzü10':-(;"), max_size=3))
@example("%")
@example("_")
@example("\\")
@example(":name")
def test_name_contains_treats_wildcard_characters_literally(uow: UnitOfWork, part: str) -> None:
    if not uow.nodes.count():
        uow.nodes.add_many([NodeFactory.build(name=name) for name in NAMES])
    found = uow.nodes.page(name_contains=part).items
    assert sorted(node.name for node in found) == sorted(name for name in NAMES if part.lower() in name.lower())
