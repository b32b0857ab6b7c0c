"""Callbacks may use types that exist only for type checkers. A `__future__` import would defeat these tests."""

import asyncio
import threading
from typing import TYPE_CHECKING, get_type_hints

import pytest
from sqlalchemy import make_url

from mesh_storage import InvalidInputError, MeshStorage, Settings
from mesh_storage.aio import AsyncMeshStorage
from tests.support.helpers import message

if TYPE_CHECKING:
    from pydantic import SecretStr

    from mesh_storage import Delivery, UnitOfWork


@pytest.mark.parametrize("method", ["consume", "consume_batches", "every"])
def test_callback_runs(storage, method):
    stop = threading.Event()

    def handle(uow: UnitOfWork, _delivery: Delivery | list[Delivery] | None = None):
        uow.state.put("called", b"yes")
        stop.set()

    storage.messages.send(message(1))
    getattr(storage, method)("b", *[60] * (method == "every"), handle, stop=stop)
    assert storage.state.get("called").value == b"yes"


@pytest.mark.parametrize("method", ["consume", "consume_batches", "every"])
def test_async_callback_runs(storage, method):
    stop = threading.Event()

    async def handle(uow: UnitOfWork, _delivery: Delivery | list[Delivery] | None = None):
        await uow.state.put("called", b"yes")
        stop.set()

    async def run():
        async with AsyncMeshStorage.open(storage.url) as opened:
            await getattr(opened, method)("b", *[60] * (method == "every"), handle, stop=stop)

    storage.messages.send(message(1))
    asyncio.run(run())
    assert storage.state.get("called").value == b"yes"


def test_missing_parameter_is_still_reported(storage):
    def handle(uow: UnitOfWork): ...

    with pytest.raises(InvalidInputError, match="too many"):
        storage.consume("b", handle)


def test_password_provider_gets_its_arguments(mesh_storage_url):
    url = make_url(mesh_storage_url)
    users = set()

    def provide(user: str) -> SecretStr | str:
        users.add(user)
        return url.password or "unused"

    with MeshStorage.open(settings=Settings(url=mesh_storage_url, password_provider=provide)):
        assert users == {url.username}


@pytest.mark.parametrize(("repository", "method"), [("nodes", "add"), ("state", "get"), ("runtime_config", "get")])
def test_type_hints_of_generic_repository_can_be_resolved(uow, repository, method):
    """A `__future__` import in the repository's module would hide the class's type parameter."""
    assert get_type_hints(getattr(getattr(uow, repository), method))["return"].__name__ == "M"
