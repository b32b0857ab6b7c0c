"""The arguments and help messages of `import` and `export`."""

from __future__ import annotations

import argparse
from collections.abc import Callable


def add_file_commands(add: Callable[[str, str], argparse.ArgumentParser], files: object) -> None:
    load = add("import", "add and update meshes, nodes and routes from a CSV, JSON or GraphML file")
    load.epilog = (
        "A CSV file has a header, and contains either nodes (name, ip_address, port, status, mesh, ...) or routes "
        "(source, target, latency_ms, ...). Import the nodes first. An import is one transaction and never deletes. "
        "The size limit is 256 MiB."
    )
    save = add("export", "write meshes, nodes and routes as CSV, JSON or GraphML")
    paths = (
        load.add_argument("file", metavar="FILE", help="file that ends in .csv, .json or .graphml"),
        save.add_argument("file", nargs="?", metavar="FILE", help="file to write (default: stdout)"),
    )
    for path in paths if files is not None else ():
        vars(path)["complete"] = files
    load.add_argument(
        "--mesh",
        metavar="NAME",
        help="import into this mesh, and create it if necessary; nodes outside it are not moved",
    )
    load.add_argument("--dry-run", action="store_true", help="check the file and count the changes, but store nothing")
    save.add_argument("--mesh", metavar="NAME", help="export only this mesh")
    save.add_argument(
        "--format", choices=("csv", "json", "graphml"), help="format (default: by the suffix of FILE; csv for stdout)"
    )
    save.add_argument("--routes", action="store_true", help="write routes instead of nodes to a CSV file")
