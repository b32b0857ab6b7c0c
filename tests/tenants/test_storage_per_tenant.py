"""Tests of storages that select their tenant in the URL, without a listener."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import make_url, select

from mesh_storage import MeshStorageError, Message
from tests.tenants.conftest import Invoice

pytestmark = pytest.mark.one_server


@pytest.fixture
def storages(open_storage, tenant_url):
    def open_tenant(name):
        url = make_url(tenant_url).update_query_dict({"options": f"--app.tenant={name}"})
        return open_storage(url.render_as_string(hide_password=False), pool_size=2)

    with open_tenant("red") as red, open_tenant("blue") as blue:
        yield {"red": red, "blue": blue}


def test_concurrent_calls_see_only_the_tenant_of_their_storage(storages):
    barrier = threading.Barrier(20)

    def request(number, tenant):
        storage = storages[tenant]
        barrier.wait()
        storage.messages.send(Message(id=f"{tenant}/{number}", from_node="hub", to_node="gw", content=b""))
        return [invoice.tenant for key in (1, 2) if (invoice := storage.repository(Invoice).find(key))]

    with ThreadPoolExecutor(20) as threads:
        assert [*threads.map(request, range(20), ["red", "blue"] * 10)] == [["red"], ["blue"]] * 10
    for tenant, storage in storages.items():
        claimed = storage.messages.claim("gw", limit=20, wait=10)
        assert [delivery.message.id.partition("/")[0] for delivery in claimed] == [tenant] * 10


def test_storage_keeps_its_tenant_after_a_rejected_write(storages):
    with pytest.raises(MeshStorageError):
        storages["red"].state.put("blue/stolen", b"")
    for tenant, storage in storages.items():
        with storage.begin() as uow:
            assert [*uow.session.scalars(select(Invoice.tenant))] == [tenant]
            assert uow.state.count() == 0
