"""The features of a production service, each set up as the manual teaches."""

import threading
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, cast

import psycopg
from sqlalchemy import Connection, Engine, String, bindparam, event, make_url, text

from benchmarks.fleet.library import LibraryService, build_settings
from benchmarks.fleet.plan import Plan, parse_node_id
from mesh_storage import Delivery, Telemetry, schema
from mesh_storage.aio import AsyncMeshStorage

_SCRAPE_EVERY_S = 10
_ROLE = "service"
_CURRENT_TENANT = "nullif(current_setting('app.tenant', true), '')"
_NODE_COLUMNS = {
    "nodes": "node_id",
    "mesh_node_state": "node_id",
    "mesh_messages": "to_node",
    "mesh_deliveries": "receiver",
    "mesh_delivery_lanes": "receiver",
    "mesh_outcomes": "receiver",
}
_ISSUE_TOKENS = """
    CREATE TABLE node_tokens (
        node_id varchar PRIMARY KEY REFERENCES nodes ON DELETE CASCADE, digest bytea NOT NULL UNIQUE
    );
    INSERT INTO node_tokens SELECT node_id, sha256(node_id::bytea) FROM nodes
"""
# A generated column assigns the existing rows without leaving dead rows or firing triggers.
_ASSIGN = """
    ALTER TABLE {table} ADD tenant text NOT NULL
        GENERATED ALWAYS AS (mod(right({column}, 9)::int, {tenants})::text) STORED;
    ALTER TABLE {table} ALTER tenant DROP EXPRESSION
"""
_OWN_POLICY = """
    ALTER TABLE {table} ALTER tenant SET DEFAULT {current}, ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON {table} USING (tenant = {current})
"""

tenant = ContextVar("tenant", default="")


def prepare_database(url: str, plan: Plan) -> str:
    """Add the features' tables and policies to a populated database, and return the URL for the service."""
    with psycopg.connect(url) as connection:
        if "tokens" in plan.features:
            connection.execute(_ISSUE_TOKENS)
        if "tenants" not in plan.features:
            return url
        connection.execute(f"CREATE ROLE {_ROLE} LOGIN")
        for table, column in _NODE_COLUMNS.items():
            connection.execute(_ASSIGN.format(table=table, column=column, tenants=plan.tenants))
        if plan.workers or "listener" in plan.features:
            for table in _NODE_COLUMNS:
                connection.execute(_OWN_POLICY.format(table=table, current=_CURRENT_TENANT))
        else:
            schema.isolate_tenants(cast("Any", connection))  # It needs only `execute` of Alembic's `op`.
    schema.grants(url, service=_ROLE, tables=["node_tokens"] if "tokens" in plan.features else [], apply=True)
    return make_url(url).update_query_dict({"user": _ROLE}).render_as_string()


def enable_features(plan: Plan) -> Telemetry | None:
    """Turn the features on for the rest of this process, and return the telemetry for its storage."""
    if "listener" in plan.features:
        event.listen(Engine, "begin", _select_tenant_on_citus if plan.workers else _select_tenant)
    if "timer" in plan.features:
        event.listen(Engine, "before_cursor_execute", _start_timer)
        event.listen(Engine, "after_cursor_execute", _stop_timer)
    if "sentry" in plan.features:
        _start_sentry()
    return _start_metrics(statistics=plan.statistics) if "metrics" in plan.features else None


def choose_options(plan: Plan) -> dict[str, Any]:
    """Return the argument of `open` that selects tenants, if the plan needs it. Earlier releases do not have it."""
    return {"tenant": tenant} if "tenants" in plan.features and "listener" not in plan.features else {}


def _select_tenant(connection: Connection) -> None:
    connection.execute(text("SELECT set_config('app.tenant', :tenant, true)"), {"tenant": tenant.get()})


def _select_tenant_on_citus(connection: Connection) -> None:
    """Use SET LOCAL, which takes no parameters, because Citus does not pass `set_config` on to the workers."""
    name = bindparam("tenant", tenant.get(), String, literal_execute=True)
    connection.execute(text("SET LOCAL citus.propagate_set_commands = 'local'"))
    connection.execute(text("SET LOCAL app.tenant = :tenant").bindparams(name))


def _start_timer(connection: Connection, *_: object) -> None:
    connection.info["started"] = time.monotonic()


def _stop_timer(connection: Connection, *_: object) -> None:
    connection.info["duration"] = time.monotonic() - connection.info["started"]


def _start_sentry() -> None:
    import sentry_sdk

    class DiscardingTransport(sentry_sdk.Transport):
        def capture_envelope(self, envelope: object) -> None:
            """Send nothing."""

    sentry_sdk.init("http://key@127.0.0.1/1", transport=DiscardingTransport())


def _start_metrics(*, statistics: bool) -> Telemetry:
    from opentelemetry.exporter.prometheus import PrometheusMetricReader
    from opentelemetry.sdk.metrics import MeterProvider
    from prometheus_client import generate_latest

    def scrape() -> None:
        while True:
            time.sleep(_SCRAPE_EVERY_S)
            generate_latest()

    threading.Thread(target=scrape, daemon=True).start()
    return Telemetry(MeterProvider([PrometheusMetricReader()]), statistics=statistics)


class FeatureService(LibraryService):
    """The library's service, which first checks the token and selects the tenant if the plan asks for that."""

    def __init__(self, storage: AsyncMeshStorage, plan: Plan) -> None:
        from benchmarks.fleet.tokens import Authenticator, CachingAuthenticator

        super().__init__(storage, plan)
        self.tenants = [str(number) for number in range(plan.tenants if "tenants" in plan.features else 1)]
        self._has_tenants = "tenants" in plan.features
        authenticator = CachingAuthenticator if plan.cache_tokens else Authenticator
        self._authenticator = authenticator(storage) if "tokens" in plan.features else None

    @classmethod
    @asynccontextmanager
    async def open(cls, url: str, plan: Plan) -> AsyncGenerator[LibraryService]:
        """Turn the features on, and open a storage with the plan's settings."""
        async with AsyncMeshStorage.open(
            settings=build_settings(url, plan), telemetry=enable_features(plan), **choose_options(plan)
        ) as storage:
            yield cls(storage, plan)

    async def admit(self, token: str) -> str:
        """Start a node's request, and return the node's id."""
        if self._has_tenants:
            tenant.set("")  # Only the token tells a service the tenant.
        node = await self._authenticator.authenticate(token) if self._authenticator else token
        self.enter_tenant(node)
        return node

    async def record_heartbeat(self, node: str, load: float) -> None:
        """Merge the load into the node's state."""
        await super().record_heartbeat(await self.admit(node), load)

    async def send(self, command_id: str, node: str, content: bytes) -> None:
        """Queue a command for one node. The sender is not a node, so it has no token."""
        self.enter_tenant(node)
        await super().send(command_id, node, content)

    async def claim(self, node: str, wait: float) -> list[Delivery]:
        """Wait for the node's next command, and lease it."""
        return await super().claim(await self.admit(node), wait)

    async def acknowledge(self, node: str, claim: Delivery) -> bytes:
        """Store the result of a command, and return the command's content."""
        return await super().acknowledge(await self.admit(node), claim)

    async def mark_lost(self) -> int:
        """Mark the silent nodes of each tenant, and return their number."""
        count = 0
        for name in self.tenants:
            tenant.set(name)
            count += await super().mark_lost()
        return count

    async def maintain(self) -> None:
        """Run the maintenance for each tenant."""
        for name in self.tenants:
            tenant.set(name)
            await super().maintain()

    def enter_tenant(self, node: str) -> None:
        """Select the node's tenant for the current task."""
        if self._has_tenants:
            tenant.set(self.tenants[parse_node_id(node) % len(self.tenants)])
