"""The repositories whose models have a single-column key, with the factory and key attribute of each."""

from collections.abc import Iterable
from typing import Any

import pytest
from sqlalchemy import text

from mesh_storage import UnitOfWork, testing

KINDS: dict[str, tuple[Any, str]] = {
    "meshes": (testing.MeshFactory, "id"),
    "nodes": (testing.NodeFactory, "id"),
    "routes": (testing.RouteFactory, "id"),
    "messages": (testing.MessageFactory, "id"),
    "state": (testing.StateEntryFactory, "key"),
    "node_states": (testing.NodeStateFactory, "node_id"),
    "routing_table": (testing.RoutingEntryFactory, "destination"),
    "runtime_config": (testing.ConfigEntryFactory, "key"),
}
FACTORIES = {kind: factory for kind, (factory, _) in KINDS.items()} | {"consensus_log": testing.LogEntryFactory}

every_kind = pytest.mark.parametrize("kind", KINDS)


def key_of(kind: str, aggregate: Any) -> str:
    return str(getattr(aggregate, KINDS[kind][1]))


def keys_of(kind: str, aggregates: Iterable[Any]) -> list[str]:
    return [key_of(kind, aggregate) for aggregate in aggregates]


def entries_read(uow: UnitOfWork, *tables: str) -> int:
    """Return the number of table and index tuples that this transaction has read from the given tables."""
    query = """
        SELECT sum(pg_stat_get_xact_tuples_returned(read))::bigint
        FROM unnest(CAST(:tables AS regclass[])) AS t,
             LATERAL (SELECT t::oid AS read UNION ALL SELECT indexrelid FROM pg_index WHERE indrelid = t) AS r
    """
    return int(uow.session.execute(text(query), {"tables": [*tables]}).scalar_one())
