"""Import each file of a directory over the same stored rows, and print the results. Any release can run this."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from mesh_storage import InvalidInputError, MeshStorage, Node, Route, topology


def import_each(storage: MeshStorage, directory: Path) -> dict[str, object]:
    """Return whether each file was accepted, and the rows after its import."""
    results = {}
    for path in sorted(directory.iterdir()):
        storage.nodes.delete_many(Node.name != "")
        nodes = storage.nodes.add_many(
            Node(name=name, ip_address="10.0.0.1", port=1, description="kept", platform="kept") for name in "abc"
        )
        storage.routes.add(Route(source_node_id=nodes[0].id, target_node_id=nodes[1].id, cost=1))
        try:
            is_accepted = bool(topology.import_file(storage, path))
        except InvalidInputError:
            is_accepted = False
        rows = json.loads(topology.export_text(storage, format="json").text)
        results[path.name] = [is_accepted, rows["nodes"], sorted(rows["routes"], key=repr)]
    return results


if __name__ == "__main__":
    with MeshStorage.open(os.environ["MESH_STORAGE_URL"]) as opened:
        sys.stdout.write(json.dumps(import_each(opened, Path(sys.argv[1]))))
