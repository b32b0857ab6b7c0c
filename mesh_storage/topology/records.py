"""The contents of a topology file, independent of the file's format."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

from mesh_storage.errors import InvalidInputError

Kind: TypeAlias = Literal["meshes", "nodes", "routes"]
Values: TypeAlias = dict[str, Any]
KINDS: tuple[Kind, ...] = ("meshes", "nodes", "routes")
ENDS = ("source", "target")
CONVERT = "convert the file to a flat JSON list of nodes with a name and an ip_address, for example with jq"
CONVERT_TEXT = f"YAML, INI and TOML cannot be imported; {CONVERT} after `yq -o json` or `ansible-inventory --list`"
_EXAMPLES = 3
_MAX_GROUPS = 20
_VALUE = re.compile(r"""'[^']*'|"[^"]*"|-?\d+""")
Report: TypeAlias = Callable[[str, int, int], None]
"""A progress callback, which receives the name of the step, the number of finished rows and the total number."""


@dataclass(slots=True)
class Record:
    """One mesh, node or route of a file."""

    location: str
    """The record's position in the file, such as `line 7`."""
    values: dict[str, Any]
    """The validated values, by column name. A column that the file does not have is missing."""
    extra: dict[str, Any] | None = None
    """The GraphML attributes that an import ignores, such as `Latitude`."""
    labels: dict[str, str | None] | None = None
    """The labels to set on a node, in addition to its other labels. None removes a label."""
    is_lenient: bool = False
    """Whether a new node without an address gets its name as the address, or a route to an unknown node is skipped."""
    id: str | None = None
    """The id that another tool's table or JSON file gives the node."""
    repeated_name: str | None = None
    """The node's name in the file, if other nodes have the same name."""
    guesses: dict[str, Any] | None = None
    """The values that were guessed, by column name. They apply only to a new row, unless you change `values`."""
    alternatives: dict[str, Any] | None = None
    """Another reading of the node's `name` or `ip_address`, which applies if the node is stored that way."""


@dataclass
class Topology:
    """The meshes, nodes and routes of a file."""

    source: str = "the topology"
    """The file's name, for messages."""
    meshes: list[Record] = field(default_factory=list[Record])
    """The meshes that the file describes. A node can also name a mesh that is not listed here."""
    nodes: list[Record] = field(default_factory=list[Record])
    """The nodes, in file order."""
    routes: list[Record] = field(default_factory=list[Record])
    """The routes, in file order. `source` and `target` are node names."""
    warnings: list[str] = field(default_factory=list[str])
    """The parts of the file that were ignored or adjusted."""
    address_defaults_to_name: bool = False
    """Whether a new node without an address gets its name as the address. This is true for GraphML."""
    mappings: list[str] = field(default_factory=list[str])
    """How the headers were mapped to columns, for each table that has other headers than ours."""


@dataclass(frozen=True)
class RowChange:
    """One row that an import adds or changes."""

    kind: str
    """`meshes`, `nodes` or `routes`."""
    name: str
    """The name of the mesh or the node, or the names of the route's ends."""
    old: dict[str, Any] | None
    """The stored values of the columns that change, or None for a new row."""
    new: dict[str, Any]
    """The new values."""


@dataclass(frozen=True, slots=True)
class Problem:
    """One invalid value in a file."""

    location: str
    """The position in the file, such as `line 7`."""
    column: str
    """The name of the column or attribute."""
    message: str
    """The reason why the value is invalid."""


ALL_SKIPPED = Problem("all rows", "1", "every row was skipped; see the warnings, or pass --column NAME=HEADER")


class InvalidFileError(InvalidInputError):
    """A file has invalid rows, so nothing was stored. The message groups repeated problems."""

    problems: Sequence[Problem] = ()
    """All invalid values."""


def raise_problems(source: str, problems: list[Problem], warnings: list[str]) -> None:
    """Raise `InvalidFileError` if there are any problems. The message includes the warnings, which may explain them."""
    if problems:
        count = f"{len(problems):,} problem{'s' if len(problems) > 1 else ''}"
        lines = _group_problems(problems)
        lines += [f"  warning: {warning}" for warning in warnings]
        error = InvalidFileError("\n".join([f"{source} has {count}, so nothing was stored:", *lines]), field="path")
        error.problems = problems
        raise error


def _group_problems(problems: list[Problem]) -> list[str]:
    """Return one line for each group of problems that differ only in their values."""
    groups = defaultdict[tuple[str, str], list[Problem]](list)
    for problem in problems:
        groups[problem.column, _VALUE.sub("", problem.message)].append(problem)
    lines: list[str] = []
    for group in [*groups.values()][:_MAX_GROUPS]:
        shown = group if len(group) <= _EXAMPLES else group[:1]
        lines += [f"  {problem.location}, column {problem.column}: {problem.message}" for problem in shown]
        if len(group) > _EXAMPLES:
            lines[-1] += f" ({len(group):,} times: {list_locations([problem.location for problem in group])})"
    if len(groups) > _MAX_GROUPS:
        lines.append(f"  and {len(groups) - _MAX_GROUPS:,} more kinds of problems; --json lists them all")
    return lines


def list_locations(locations: list[str]) -> str:
    """Return the first few locations for a message."""
    return ", ".join(locations[:_EXAMPLES]) + (", ..." if len(locations) > _EXAMPLES else "")


def unreadable(source: str, cause: str) -> InvalidInputError:
    """Return the error for a file that cannot be read as a whole."""
    return InvalidInputError(f"cannot import {source}: {cause}", field="path")
