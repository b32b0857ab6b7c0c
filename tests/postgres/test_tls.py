"""Responses and statements of any size pass through a proxy that terminates TLS and sends full records."""

import os
import select
import shutil
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import suppress

import pytest
from psycopg.conninfo import conninfo_to_dict

READY_FOR_QUERY = b"Z\0\0\0\5"
PROGRAM = """
import asyncio, sys
from mesh_storage import MeshStorage, StateEntry
from mesh_storage.aio import AsyncMeshStorage

async def main():
    for rows in range(10, 30):
        async with AsyncMeshStorage.open(sys.argv[1]) as storage, storage.begin(read_only=True, timeout=10) as uow:
            assert len((await uow.repository(StateEntry).page(limit=rows)).items) == rows

asyncio.run(main())
for rows in range(10, 30):  # each size starts with a new libpq buffer
    with MeshStorage.open(sys.argv[1]) as storage, storage.begin(read_only=True, timeout=10) as uow:
        assert len(uow.repository(StateEntry).page(limit=rows).items) == rows
with MeshStorage.open(sys.argv[1]) as storage, storage.begin() as uow:
    uow.state.put("large", bytes(2**25))
    assert uow.state.get("large").value == bytes(2**25)
"""


def forward(client, context, backend):
    """Terminate TLS for one client. Each response is sent in one piece, so that its records have the full 16 KiB."""
    with suppress(OSError), client, socket.socket(socket.AF_UNIX) as server:
        client.recv(8)
        client.sendall(b"S")
        server.connect(backend)
        with context.wrap_socket(client, server_side=True) as secure:
            response = bytearray()
            while True:
                ready = select.select([secure, server], [], [], 0.05 if response else None)[0]
                for side in ready:
                    if not (data := side.recv(2**20)):
                        return
                    (server.sendall if side is secure else response.extend)(data)
                if response and (not ready or response[-6:-1] == READY_FOR_QUERY):
                    secure.sendall(response)
                    response.clear()


@pytest.fixture
def tls_url(mesh_storage_url, tmp_path):
    server = conninfo_to_dict(mesh_storage_url)
    if not shutil.which("openssl") or not server["host"].startswith("/"):
        pytest.skip("needs openssl, and a server on a Unix-domain socket")
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -keyout key -out crt"
    subprocess.run(request.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    backend = f"{server['host']}/.s.PGSQL.{server.get('port', 5432)}"

    stopping = threading.Event()

    def accept():
        while (client := listener.accept()[0]) and not stopping.is_set():
            threading.Thread(target=forward, args=(client, context, backend), daemon=True).start()
        client.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        acceptor = threading.Thread(target=accept)
        acceptor.start()
        address = f"{server['user']}@127.0.0.1:{listener.getsockname()[1]}/{server['dbname']}"
        yield f"postgresql://{address}?sslmode=require&gssencmode=disable"
        stopping.set()
        socket.create_connection(listener.getsockname()).close()  # On macOS, only a connection ends `accept`.
        acceptor.join()


@pytest.mark.heavy
@pytest.mark.parametrize("implementation", ["python", "binary"], ids=["system libpq", "bundled libpq"])
def test_response_ending_inside_buffered_tls_record_is_received(storage, tls_url, implementation):
    environment = {**os.environ, "PSYCOPG_IMPL": implementation}
    if subprocess.run([sys.executable, "-c", "import psycopg"], env=environment, check=False).returncode:
        pytest.skip("this libpq is not installed")
    storage.run(lambda uow: uow.state.put_many({f"{n:04}": bytes(5000) for n in range(30)}))
    command = [sys.executable, "-c", PROGRAM, tls_url]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
