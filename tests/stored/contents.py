"""Create and read the contents of the stored data samples.

tools/samples.py runs this file with the release that creates a sample, which may lack the newer APIs.
"""

import inspect
import json
import sys
from datetime import datetime
from pathlib import Path
from typing import Any

from sqlalchemy import inspect as mapped
from sqlalchemy import select, text

from mesh_storage import (
    ConfigEntry,
    LogEntry,
    Mesh,
    MeshStorage,
    Message,
    Node,
    NodeState,
    Route,
    RoutingEntry,
    StateEntry,
    UnitOfWork,
)

MODELS = (Mesh, Node, Route, Message, StateEntry, NodeState, LogEntry, RoutingEntry, ConfigEntry)
PAGED = ("meshes", "nodes", "routes", "messages", "state")
RECEIVER = "with results"
JOIN_KEY = "sésame \U0001f511"
OWN = """
    CREATE TYPE kind AS ENUM ('edge', 'core');
    CREATE TABLE sites (
        id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, kind kind, node_id text REFERENCES nodes (node_id)
    );
    INSERT INTO sites (kind, node_id) SELECT 'core', node_id FROM nodes;
    DELETE FROM sites WHERE id > 2
"""
"""An application table, for the releases that can back up such tables."""


def fill(storage: MeshStorage) -> None:
    """Store rows of every kind, including edge-case values."""
    with storage.begin() as uow:
        mesh = uow.meshes.add(Mesh(name="größe \U0001f30d\t'\"\\", allow_join=True, description="line\nline"))
        uow.meshes.add(Mesh(name="closed", allow_join=False))
        uow.meshes.add(Mesh(name="open", allow_join=True, public_key="ssh-ed25519 AAAA"))
        uow.meshes.set_join_key(mesh.id, JOIN_KEY)
        nodes = [uow.nodes.add(Node(name=name, ip_address="fd00::1", port=65_535)) for name in ("a", "b", "ü" * 255)]
        for one, other in zip(nodes, nodes[1:] + nodes[:1], strict=True):
            uow.routes.add(Route(source_node_id=one.id, target_node_id=other.id, bidirectional=one is nodes[0]))
        for number, content in enumerate([b"", bytes(range(256)), b"\\.\n"]):
            message = Message(id=f"m-{number}", from_node="a", to_node="b", content=content, timestamp=number)
            getattr(uow.messages, "send", uow.messages.store)(message)
            uow.state.put(f"key/{number}", content)
        uow.node_states.put(nodes[0].id, {"load": 0.1, "deep": [[None, "\u2028"]]})
        uow.consensus_log.append(1, 7, {"set": 1})
        uow.consensus_log.append(2**40, 8, None)
        uow.routing_table.put("b", {"next_hop": "c"})
        uow.runtime_config.put("number", 10**30)
        uow.runtime_config.put("text", "")


def end_deliveries(storage: MeshStorage) -> None:
    """Leave a result of each kind for one receiver."""
    messages = storage.messages
    for name in ("done", "failed", "cancelled"):
        messages.send(Message(id=name, from_node="a", to_node=RECEIVER, json={"command": name}))
    messages.ack(messages.claim(RECEIVER), json={"size": 1.5})
    messages.fail(messages.claim(RECEIVER), result=b"\xff")
    messages.withdraw("cancelled")


def read_history(storage: MeshStorage, after: str | None = None) -> list[list[str]]:
    """Return the results of `end_deliveries`, or those behind a cursor."""
    results = storage.messages.history(RECEIVER, after=after).items
    return [[result.message_id, result.state, words(result.result), words(result.at)] for result in results]


def read(uow: UnitOfWork) -> dict[str, Any]:
    """Return all stored rows by model attribute, in a JSON-compatible form."""
    return {
        model.__name__: {
            str(mapped(item).identity): {
                name: words(value) for name, value in vars(item).items() if not name.startswith("_")
            }
            for item in uow.session.scalars(select(model))
        }
        for model in MODELS
    }


def words(value: object) -> str:
    """Return a string for a value that does not depend on the Python or psycopg version."""
    return value.isoformat() if isinstance(value, datetime) else repr(value)


def pages(uow: UnitOfWork) -> dict[str, Any]:
    """Return a cursor for each paginated repository, with the keys that follow the cursor."""
    found: dict[str, Any] = {}
    for name in PAGED:
        repository = getattr(uow, name)
        cursor = repository.page(limit=1).next
        found[name] = {"cursor": cursor, "behind": keys(repository.page(after=cursor).items)}
    return found


def keys(items: list[Any]) -> list[str]:
    """Return the primary keys of model objects."""
    return [str(mapped(item).identity) for item in items]


def main() -> None:
    """Fill the database at a URL, then write a backup and the expected contents to a directory."""
    url, folder = sys.argv[1], Path(sys.argv[2])
    expected: dict[str, Any] = {}
    with MeshStorage.open(url) as storage:
        fill(storage)
        if hasattr(getattr(storage, "messages", None), "history"):
            end_deliveries(storage)
            cursor = storage.messages.history(RECEIVER, limit=1).next
            expected["history"] = {"results": read_history(storage), "cursor": cursor}
        with storage.begin() as uow:
            expected["pages"] = pages(uow)
            if hasattr(uow, "changes"):
                expected["cursor"] = uow.changes.cursor()
        with storage.begin() as uow:
            uow.state.put("behind the cursor", b"")
        own = {}
        if "tables" in inspect.signature(storage.backup).parameters:
            with storage.begin() as uow:
                uow.session.execute(text(OWN))
            own = {"tables": ["sites"]}
        storage.backup(folder / "backup", **own)
        with storage.begin() as uow:
            expected["read"] = read(uow)
    (folder / "expected.json").write_text(json.dumps(expected, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
