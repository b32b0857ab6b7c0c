"""The contents of a topology file, independent of the file's format."""

from __future__ import annotations

import shlex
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
EXAMPLES = 3
HEADER = "the header"
"""The location of a problem with a whole column."""
LENIENT = "--lenient"
CREATE_NODES = "--create-nodes"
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
    """Whether the import may use the name as a missing address, skip the route, or ignore a guess, with a warning."""
    id: str | None = None
    """The id that another tool's table or JSON file gives the node."""
    repeated_name: str | None = None
    """The node's name in the file, if other nodes have the same name."""
    guesses: dict[str, Any] | None = None
    """The values that were guessed, by column name. They cannot change a stored row, unless you change `values`."""
    alternatives: dict[str, Any] | None = None
    """Another reading of the node's `name` or `ip_address`, which applies if the node is stored that way."""
    guessed_headers: dict[str, str] | None = None
    """The headers to pass as `columns` to confirm the guesses, by column name."""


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
    """Whether a new node without an address gets its name as the address. This is true for lenient GraphML."""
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
    """One part of a file that cannot be stored as it is written."""

    location: str
    """The position in the file, such as `line 7`."""
    column: str
    """The name of the column or attribute, if the problem concerns only one."""
    message: str
    """The reason, and the remedy."""
    options: tuple[str, ...] = ()
    """The command's options that may solve the problem, the best one first."""


def choose_column(name: str, header: str = "") -> str:
    """Return the option that reads a column from a header, or that ignores the column."""
    return f"--column {name}={header}"


def show_option(option: str) -> str:
    """Return an option as it is typed in a shell."""
    return shlex.join(option.split(" ", 1))


ALL_SKIPPED = Problem("all rows", "", "every row would be skipped; name the columns with --column")


class InvalidFileError(InvalidInputError):
    """A file has invalid rows, so nothing was stored. The message groups repeated problems."""

    problems: Sequence[Problem] = ()
    """All problems."""
    options: Sequence[str] = ()
    """The arguments with which the command imports the file. They are empty if the file must be corrected."""


class RefusalError(Exception):
    """Carries the problems of one attempt to `refusals.py`, which turns them into an `InvalidFileError`."""

    def __init__(self, source: str, problems: list[Problem], warnings: Sequence[str] = ()) -> None:
        super().__init__(source)
        self.source = source
        self.problems = problems
        self.warnings = warnings


def list_locations(locations: list[str]) -> str:
    """Return the first few locations for a message."""
    return ", ".join(locations[:EXAMPLES]) + (", ..." if len(locations) > EXAMPLES else "")


def unreadable(source: str, cause: str) -> InvalidInputError:
    """Return the error for a file that cannot be read as a whole."""
    return InvalidInputError(f"cannot import {source}: {cause}", field="path")
