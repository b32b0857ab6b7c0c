"""A service and its factories for test_types.py. The checkers must reject only the marked lines."""

import threading
from functools import partial
from typing import Annotated, assert_type

from fastapi import FastAPI

from mesh_storage import Delivery, MeshStorage, Node, Route, UnitOfWork, stop_on_signals
from mesh_storage.aio import AsyncMeshStorage, AsyncUnitOfWork
from mesh_storage.fastapi import handle_errors, lifespan, unit_of_work
from mesh_storage.testing import NodeFactory, RouteFactory

storage = MeshStorage.open(lazy=True)
async_storage = AsyncMeshStorage.open(lazy=True)


def handle(uow: UnitOfWork, delivery: Delivery) -> None: ...
async def check(uow: AsyncUnitOfWork) -> None: ...
def report(stop: threading.Event) -> None: ...


app = FastAPI(lifespan=lifespan(storage, lambda: storage.consume("a", handle), report))
app = FastAPI(lifespan=lifespan(async_storage, partial(async_storage.every, "a", 1, check)))
app = FastAPI(lifespan=lifespan(async_storage, async_storage.every("a", 1, check)))
handle_errors(app)
Unit = Annotated[AsyncUnitOfWork, unit_of_work(async_storage, read_only=True, timeout=2)]
unit_of_work(storage, isolation="high")  # wrong
unit_of_work(storage.with_options(timeout=1))  # wrong

with stop_on_signals() as stop:
    storage.consume("a", handle, stop=stop)
    assert_type(stop.wait(1), bool)


class Device(Node): ...


class DeviceFactory(NodeFactory[Device]):
    class Meta:
        model = Device


class EdgeFactory(NodeFactory):
    region_id = "edge"


async def create(uow: UnitOfWork, async_uow: Unit) -> None:
    assert_type(DeviceFactory.build(), Device)
    assert_type(DeviceFactory.create(uow=uow), Device)
    assert_type(await DeviceFactory.create_batch(2, uow=async_uow), list[Device])
    assert_type(EdgeFactory.create(uow=uow), Node)
    assert_type(RouteFactory.create(uow=uow, source__name="hub"), Route)
