"""The contents of a topology file, independent of the file's format."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

from mesh_storage.errors import InvalidInputError

Kind: TypeAlias = Literal["meshes", "nodes", "routes"]
KINDS: tuple[Kind, ...] = ("meshes", "nodes", "routes")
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


@dataclass(frozen=True, slots=True)
class Problem:
    """One invalid value in a file."""

    location: str
    """The position in the file, such as `line 7`."""
    column: str
    """The name of the column or attribute."""
    message: str
    """The reason why the value is invalid."""


class InvalidFileError(InvalidInputError):
    """A file has invalid rows, so nothing was stored. The message lists all problems."""

    problems: Sequence[Problem] = ()
    """The invalid values."""


def raise_problems(source: str, problems: list[Problem], warnings: list[str]) -> None:
    """Raise `InvalidFileError` if there are any problems. The message includes the warnings, which may explain them."""
    if problems:
        count = f"{len(problems):,} problem{'s' * (len(problems) > 1)}"
        lines = [f"  {each.location}, column {each.column}: {each.message}" for each in problems]
        lines += [f"  warning: {each}" for each in warnings]
        error = InvalidFileError("\n".join([f"{source} has {count}, so nothing was stored:", *lines]), field="path")
        error.problems = problems
        raise error


def unreadable(source: str, cause: str) -> InvalidInputError:
    """Return the error for a file that cannot be read as a whole."""
    return InvalidInputError(f"cannot import {source}: {cause}", field="path")
