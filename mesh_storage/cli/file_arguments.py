"""The arguments and help messages of `import` and `export`."""

from __future__ import annotations

import argparse
from collections.abc import Callable


def add_file_commands(add: Callable[[str, str], argparse.ArgumentParser], files: object) -> None:
    load = add("import", "add and update meshes, nodes and routes from CSV, Excel, JSON or GraphML files")
    load.epilog = (
        "A CSV file has a header, and contains either nodes (name, ip_address, port, status, mesh, ...) or routes "
        "(source, target, latency_ms, ...). The usual headers of other tools are recognized. An import is one "
        "transaction and never deletes."
    )
    save = add("export", "write meshes, nodes and routes as CSV, JSON or GraphML")
    paths = (
        load.add_argument(
            "files", nargs="+", metavar="FILE", help=".csv, .xlsx, .json or .graphml file, or - for stdin"
        ),
        save.add_argument("file", nargs="?", metavar="FILE", help="file to write (default: stdout)"),
    )
    if files is not None:
        for path in paths:
            vars(path)["complete"] = files
    load.add_argument(
        "--mesh",
        metavar="NAME",
        help="import into this mesh, and create it if necessary; nodes outside it are not moved",
    )
    load.add_argument("--dry-run", action="store_true", help="show the first changes, but store nothing")
    _add_reading_options(load)
    save.add_argument("--mesh", metavar="NAME", help="export only this mesh")
    save.add_argument(
        "--format", choices=("csv", "json", "graphml"), help="format (default: by the suffix of FILE; csv for stdout)"
    )
    save.add_argument("--routes", action="store_true", help="write routes instead of nodes to a CSV file")


def _add_reading_options(load: argparse.ArgumentParser) -> None:
    load.add_argument(
        "--format", choices=("csv", "xlsx", "json", "graphml"), help="format (default: by the suffix of FILE)"
    )
    load.add_argument("--create-nodes", action="store_true", help="add a node for each undeclared end of a route")
    load.add_argument("--sheet", metavar="NAME", help="read only this sheet of a workbook")
    for flag, metavar, text in (
        ("--column", "NAME=HEADER", "read the column NAME from HEADER, or ignore it if HEADER is empty"),
        ("--label", "KEY=HEADER", "store the column HEADER as the node label KEY"),
    ):
        load.add_argument(
            flag, action="append", default=[], type=_parse_pair, metavar=metavar, help=f"{text}; may be repeated"
        )
    modes = load.add_mutually_exclusive_group()
    text = "reject missing names and addresses, repeated names and links to unknown nodes"
    modes.add_argument("--strict", action="store_const", const=True, help=text)
    text = "complete, rename or skip such rows with a warning (default for the files of other tools)"
    modes.add_argument("--lenient", dest="strict", action="store_const", const=False, help=text)


def _parse_pair(text: str) -> tuple[str, str]:
    name, separator, header = text.partition("=")
    if not (name and separator):
        raise argparse.ArgumentTypeError("must have the form NAME=HEADER")
    return name, header
