"""Concurrent tenants run seeded programs, and each sees and changes exactly what it would alone."""

import asyncio
import os
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Message,
    Node,
    Route,
    SerializationError,
    StorageTimeoutError,
)
from tests.support.batches import always_batched
from tests.support.both_apis import Blocking, unwrapped
from tests.support.helpers import Undo
from tests.support.pgbouncer import pgbouncer
from tests.support.platforms import needs_posix
from tests.support.repository_calls import id_of
from tests.tenants.variable.conftest import TENANT, Site, as_tenant, create_tables, migrating

__all__ = ["always_batched"]
pytestmark = pytest.mark.usefixtures("always_batched")

SEED = int(os.environ.get("TENANTS_SEED", "1"))
TENANTS = 8
STEPS = 45


def to_id(kind, key):
    return id_of(kind, int("".join(character for character in key if character.isdigit())))


class Program:
    """The steps of one tenant. Its keys are its own, but all tenants use the same node names and receiver."""

    def __init__(self, storage, name, *, has_neighbors):
        self.storage = storage
        self.name = name
        self.has_neighbors = has_neighbors
        self.random = random.Random(f"{SEED} {name}")
        self.sites = storage.repository(Site)
        self.sent = 0

    def run(self):
        """Return the result or the error of each step, and the tenant's final rows."""
        self.storage.meshes.add(Mesh(id=to_id("mesh", self.name), name=self.name))
        steps = [getattr(self, name) for name in dir(self) if name.startswith("step_")]
        trace = []
        for _ in range(STEPS):
            step = self.random.choice(steps)
            try:
                trace.append((step.__name__, step(f"{self.name}-{self.random.randrange(3)}", self.random.randrange(9))))
            except (MeshStorageError, Undo) as error:
                trace.append((step.__name__, type(error)))
        return trace, self.step_list_all("", 0)

    def step_state(self, key, number):
        if number < 3:
            return self.storage.state.delete(key)
        return self.storage.state.put(key, b"%d" % number, if_version=0 if number == 3 else None).value

    def step_heartbeat(self, key, number):
        return self.storage.node_states.merge(key, {str(number): number}).state

    def step_routing_table(self, key, number):
        self.storage.routing_table.replace_all({key: number})
        return self.storage.routing_table.all()

    def step_node(self, key, number):
        if number < 2:
            return self.storage.nodes.delete(to_id("node", key))
        return self.storage.nodes.put(
            Node(id=to_id("node", key), mesh_id=to_id("mesh", self.name), name=key[-1], ip_address=f"10.0.0.{number}")
        ).name

    def step_route(self, key, number):
        source, target = to_id("node", key), to_id("node", f"{self.name}-{number % 3}")
        return self.storage.routes.put(Route(id=to_id("route", key), source_node_id=source, target_node_id=target)).id

    def step_site(self, key, number):
        return (self.sites.add if number < 3 else self.sites.put)(Site(name=key, floors=number)).floors

    def step_send(self, key, number):
        self.sent += 1
        message = Message(id=f"{self.name}-{self.sent}", from_node="api", to_node="gw", content=b"%d" % number)
        return self.storage.messages.send(message, key=key).queued

    def step_handle(self, _key, _number):
        deliveries = self.storage.messages.claim("gw", limit=9)
        for delivery in deliveries:
            self.storage.messages.ack(delivery.receipt, result=b"")
        return sorted(delivery.message.id for delivery in deliveries)

    def step_shared_tables(self, key, number):
        self.storage.runtime_config.put(key, number)
        log = self.storage.consensus_log.group(self.name)
        return log.vote(number + 1, "a"), self.storage.runtime_config.value(key, None)

    def step_read_a_neighbors_keys(self, key, _number):
        other = f"tenant{(int(self.name[-1]) + 1) % TENANTS}{key[-2:]}"
        repositories = (
            self.storage.state,
            self.storage.node_states,
            self.storage.messages,
            self.sites,
        )
        return [repository.find(other) for repository in repositories], self.storage.nodes.find(to_id("node", other))

    def step_write_a_taken_key(self, _key, _number):
        if self.has_neighbors:
            with pytest.raises((AlreadyExistsError, ConflictError)):
                self.storage.state.put("taken", b"")

    def step_retry(self, key, number):
        attempts = []

        def work(uow):
            attempts.append(uow.state.put(key, b"run").value)
            uow.session.merge(Site(name=key, floors=number))
            if len(attempts) == 1:
                raise Undo if number < 3 else SerializationError

        self.storage.run(work)
        return attempts

    def step_cancel(self, key, number):
        """Abandon a read, by a cancellation under asyncio and otherwise by a timeout."""
        if isinstance(self.storage, Blocking):

            async def abandon():
                call = asyncio.ensure_future(unwrapped(self.storage).state.find(key))
                for _ in range(number):
                    await asyncio.sleep(0)
                call.cancel()
                await asyncio.wait([call])

            self.storage._wait(abandon())
        else:
            with suppress(StorageTimeoutError):
                self.storage.with_options(timeout=0.001 * (number + 1)).state.find(key)

    def step_list_all(self, _key, _number):
        storage = self.storage
        return [
            [mesh.name for mesh in storage.meshes.list()],
            [(node.id, node.ip_address) for node in storage.nodes.stream(batch_size=2)],
            [(route.id, route.target_node_id) for route in storage.routes.list()],
            [(site.name, site.floors) for site in self.sites.list()],
            [(entry.node_id, entry.state) for entry in storage.node_states.list()],
            {change.key: change.entry.value for change in storage.changes.since(None, ["state"]).changes},
            storage.routing_table.all(),
            storage.messages.count(),
            sorted(result.message_id for result in storage.messages.history("gw")),
        ]


@pytest.fixture(scope="module")
def alone(mesh_storage_databases, service):
    """Return what each program gives in a database that has nothing else, not even policies."""
    assert service
    results = {}
    for name in (f"tenant{number}" for number in range(TENANTS)):
        with mesh_storage_databases.fresh() as url:
            with migrating(url) as op:
                create_tables(op)
                op.execute(f"ALTER TABLE sites ALTER tenant SET DEFAULT '{name}'")
            with MeshStorage.open(url) as storage:
                results[name] = Program(storage, name, has_neighbors=False).run()
    return results


@pytest.mark.heavy
@pytest.mark.guarantee(name="tenants")
@pytest.mark.parametrize("is_pooled", [False, pytest.param(True, marks=needs_posix("PgBouncer"))])
def test_each_tenant_gets_what_it_would_alone(open_storage, service_url, alone, is_pooled):
    with ExitStack() as stack:
        url = stack.enter_context(pgbouncer(service_url, sessions=3)) if is_pooled else service_url
        storage = stack.enter_context(open_storage(url, transaction_pooling=is_pooled, pool_size=4))
        as_tenant("outsider", storage.state.put, "taken", b"")

        def run(name):
            with TENANT.set(name):
                return Program(storage, name, has_neighbors=True).run()

        with ThreadPoolExecutor(TENANTS) as threads:
            assert dict(zip(alone, threads.map(run, alone), strict=True)) == alone
