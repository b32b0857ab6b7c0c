"""Tests that route metrics are stored exactly and that bidirectional routes are found from both nodes."""

from decimal import Decimal
from typing import Any

import pytest

from mesh_storage import Route, UnitOfWork
from mesh_storage.models.base import new_id
from mesh_storage.testing import NodeFactory, RouteFactory
from tests.support import sync_api
from tests.support.helpers import ids

# Shared fixtures
unchanged = sync_api.unchanged
uow = sync_api.uow


def add(uow: UnitOfWork, source: str, target: str, **given: Any) -> str:
    """Add a route and return its id."""
    return uow.routes.add(Route(source_node_id=source, target_node_id=target, **given)).id


def nodes(uow: UnitOfWork, number: int) -> list[str]:
    return [node.id for node in NodeFactory.create_batch(number, uow=uow)]


@pytest.mark.parametrize(
    "value", [0, 7, 0.1, 1e-7, 5e-324, 1e308, Decimal("0.10"), Decimal(10) ** 300, Decimal("1e-300")]
)
def test_route_latency_and_bandwidth_are_stored_without_rounding(uow: UnitOfWork, value: Any) -> None:
    route = RouteFactory.create(uow=uow, latency_ms=value, bandwidth_mbps=value)
    found = uow.routes.get(route.id)
    assert isinstance(found.latency_ms, Decimal)
    assert found.latency_ms == found.bandwidth_mbps == Decimal(str(value))


def test_routes_between_includes_reverse_bidirectional_routes(uow: UnitOfWork) -> None:
    a, b, c = nodes(uow, 3)
    there, back = add(uow, a, b), add(uow, b, a)
    both, both_back = add(uow, a, b, bidirectional=True), add(uow, b, a, bidirectional=True)
    add(uow, a, c, bidirectional=True)
    assert ids(uow.routes.between(a, b)) == sorted([there, both, both_back])
    assert ids(uow.routes.between(b, a)) == sorted([back, both, both_back])
    assert uow.routes.between(b, c) == []
    assert uow.routes.between(a, new_id("node")) == []
    assert uow.routes.between(a, a) == []


def test_for_node_returns_outgoing_and_bidirectional_routes(uow: UnitOfWork) -> None:
    a, b, c = nodes(uow, 3)
    out, both_out = add(uow, a, b), add(uow, a, c, bidirectional=True)
    into, both_in = add(uow, b, a), add(uow, c, a, bidirectional=True)
    other = add(uow, b, c)
    assert ids(uow.routes.for_node(a)) == sorted([out, both_out, both_in])
    assert ids(uow.routes.for_node(b)) == sorted([into, other])
    assert ids(uow.routes.for_node(c)) == sorted([both_out, both_in])
    assert uow.routes.for_node(new_id("node")) == []


def test_for_node_selects_routes_by_direction(uow: UnitOfWork) -> None:
    a, b, c = nodes(uow, 3)
    outgoing = add(uow, a, b, bidirectional=False)
    incoming = add(uow, b, a, bidirectional=False)
    both_ways = add(uow, a, c, bidirectional=True)
    assert {*ids(uow.routes.for_node(a, direction="in"))} == {incoming, both_ways}
    assert {*ids(uow.routes.for_node(a, direction="both"))} == {outgoing, incoming, both_ways}


def test_route_lookups_return_empty_list_for_malformed_node_ids(uow: UnitOfWork) -> None:
    assert uow.routes.between("no id", "x" * 255) == uow.routes.for_node("x" * 255) == []
