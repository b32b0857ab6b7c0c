"""`handle_errors` has a status for each error, and reveals no message."""

import asyncio
import inspect

import httpx
import pytest
from fastapi import FastAPI, WebSocket, WebSocketDisconnect
from pydantic import BaseModel

from mesh_storage import Node, Page, errors
from mesh_storage.fastapi import handle_errors
from tests.web.conftest import TestClient

STATUSES = {
    errors.NotFoundError: 404,
    errors.AlreadyExistsError: 409,
    errors.CompactedError: 409,
    errors.ConflictError: 409,
    errors.MissingReferenceError: 409,
    errors.StaleVersionError: 409,
    errors.InvalidInputError: 422,
    errors.ClosedError: 503,
    errors.SerializationError: 503,
    errors.StorageTimeoutError: 503,
    errors.UnavailableError: 503,
    errors.ConfigurationError: 500,
    errors.MeshStorageError: 500,
    errors.SchemaMismatchError: 500,
}


def create_client(error):
    app = FastAPI()
    handle_errors(app)

    @app.get("/")
    def fail():
        raise error

    @app.websocket("/{step}")
    async def fail_socket(socket: WebSocket, step: str):
        if step != "connecting":
            await socket.accept()
        if step == "closed":
            await socket.close()
        raise error

    return TestClient(app)


@pytest.mark.parametrize("kind", [kind for _, kind in inspect.getmembers(errors, inspect.isclass)])
def test_error_has_its_status_and_is_logged(kind, caplog):
    caplog.set_level("INFO", "mesh_storage")
    response = create_client(kind("secret", "secret")).get("/")
    assert (response.status_code, list(response.json())) == (STATUSES[kind], ["detail"])
    assert "secret" not in response.text
    (record,) = [record for record in caplog.records if getattr(record, "event", None) == "request"]
    assert record.levelname == {500: "ERROR", 503: "WARNING"}.get(response.status_code, "INFO")


@pytest.mark.parametrize(("committed", "expected"), [("no", "1"), ("unknown", None)])
def test_retry_is_advised_only_if_nothing_was_committed(committed, expected):
    response = create_client(errors.UnavailableError(committed=committed)).get("/")
    assert (response.status_code, response.headers.get("Retry-After")) == (503, expected)


@pytest.mark.parametrize(
    "write",
    [
        lambda storage: storage.nodes.add(Node(name="secret", ip_address="10.0.0.1", labels={"secret key": 1})),
        lambda storage: storage.node_states.put("secret", {"secret": {"secret": "\0"}}),
        lambda storage: storage.state.put_many({"secret": "secret"}),
    ],
)
def test_field_is_named_without_keys(mesh_storage, write):
    with pytest.raises(errors.InvalidInputError) as raised:
        write(mesh_storage)
    response = create_client(raised.value).get("/")
    assert response.json()["field"] == raised.value.field
    assert "secret" not in response.text


@pytest.mark.parametrize(
    ("error", "step", "code"),
    [
        (errors.ConflictError(), "open", 1008),
        (errors.UnavailableError(), "open", 1013),
        (errors.ConfigurationError(), "open", 1011),
        (errors.ConflictError(), "closed", 1000),
    ],
)
def test_websocket_is_closed(error, step, code):
    with create_client(error).websocket_connect(f"/{step}") as socket, pytest.raises(WebSocketDisconnect) as raised:
        socket.receive_text()
    assert raised.value.code == code


def test_websocket_handshake_gets_the_status():
    client = create_client(errors.NotFoundError("Node", "secret"))
    with pytest.raises(WebSocketDisconnect) as raised, client.websocket_connect("/connecting"):
        pass
    assert raised.value.status_code == 404


def test_page_as_response_model_converts_its_items(mesh_storage):
    class NodeOut(BaseModel):
        name: str
        labels: dict[str, str]

    mesh_storage.nodes.add(Node(name="gw", ip_address="10.0.0.1", labels={"site": "ams"}))
    app = FastAPI()
    app.get("/", response_model=Page[NodeOut])(lambda: mesh_storage.nodes.page(total=True))
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1")
    body = asyncio.run(client.get("/")).json()
    assert body == {"items": [{"name": "gw", "labels": {"site": "ams"}}], "next": None, "total": 1}
