"""The contents of a topology file in any format: raw rows, their options and size limits, and validated records.

docs/importing.md lists the limits.
"""

import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Literal, NamedTuple

from mesh_storage.errors import InvalidInputError

Kind = Literal["meshes", "nodes", "routes"]
type Values = dict[str, Any]
KINDS: tuple[Kind, ...] = ("meshes", "nodes", "routes")
ENDS = ("source", "target")
CONVERT = "convert the file to a flat JSON list of nodes with a name and an ip_address, for example with jq"
CONVERT_TEXT = f"YAML, INI and TOML cannot be imported; {CONVERT} after `yq -o json` or `ansible-inventory --list`"
EXAMPLES = 3
HEADER = "the header"
"""The location of a problem with a whole column."""
LENIENT = "--lenient"
CREATE_NODES = "--create-nodes"
type Report = Callable[[str, int, int], None]
"""A progress callback, which receives the name of the step, the number of finished rows and the total number."""
EMPTY = sentinel("EMPTY")
"""Stands for an empty cell."""
GENERATED_ID = re.compile(r"n?\d+(::n\d+)*")
"""Matches the ids of networkx, igraph and yEd."""
FURTHER_LABEL = "second_label"
"""The header of a drawn node's further labels that contain addresses. yEd does not declare their meaning."""
SAMPLE_SIZE = 200
"""The number of values by which a column is recognized."""

MAX_BYTES = {"csv": 256 << 20, "json": 256 << 20, "graphml": 256 << 20, "xlsx": 64 << 20}
"""The limit of a workbook applies to its unpacked size."""
MAX_JSON_VALUES = 8_000_000
MAX_JSON_COLUMNS = 100_000


@dataclass(slots=True)
class Record:
    """One mesh, node or route of a file."""

    location: str
    """The record's position in the file."""
    values: dict[str, Any]
    """The validated values, by column name. A column that the file does not have is missing."""
    extra: dict[str, Any] | None = None
    """The GraphML attributes that an import ignores, such as `Latitude`."""
    labels: dict[str, str | None] | None = None
    """The labels to set on a node, in addition to its other labels. None removes a label."""
    is_lenient: bool = False
    """Whether the record was read with `strict=False`."""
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
    has_address_as_name: bool = False
    """Whether the node's name is an IP address or a DNS name, which a new node gets if it has no other address."""
    is_in_graph: bool = False
    """Whether the node comes from a GraphML or node-link file, in which several nodes may have one label."""
    is_numbered: bool = False
    """Whether the node is named after an id that its editor changes, as yEd does when it saves a drawing."""
    unread_address: str | None = None
    """For a node without an address, the header of a cell that seems to contain one."""


@dataclass
class Topology:
    """The meshes, nodes and routes of a file."""

    source: str = "the topology"
    """The file's name, for messages."""
    meshes: list[Record] = field(default_factory=list[Record])
    """The meshes that the file describes. A node can also name a mesh that is not listed here."""
    nodes: list[Record] = field(default_factory=list[Record])
    """The nodes in file order."""
    routes: list[Record] = field(default_factory=list[Record])
    """The routes, in file order. `source` and `target` are node names."""
    warnings: list[str] = field(default_factory=list[str])
    """The parts of the file that were ignored or adjusted."""
    address_defaults_to_name: bool = False
    """Whether a new node without an address gets its name as one."""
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
    """The position in the file."""
    column: str
    """The name of the column or attribute, if the problem concerns only one."""
    message: str
    """The reason, and the remedy."""
    options: tuple[str, ...] = ()
    """The command's options that may solve the problem, the best one first."""


class Remedy(NamedTuple):
    """The end of a problem's message, and the options to advise."""

    text: str
    options: tuple[str, ...] = ()


def choose_column(name: str, header: str = "") -> str:
    """Return the option that reads a column from a header, or that ignores the column."""
    return f"--column {name}={header}"


def show_option(option: str) -> str:
    """Return an option as it is typed in a shell."""
    return shlex.join(option.split(" ", 1))


ALL_SKIPPED = Problem("all rows", "", "every row would be skipped; name the columns with --column")


class InvalidFileError(InvalidInputError):
    """A file has invalid rows, so nothing was stored."""

    problems: Sequence[Problem] = ()
    """All problems."""
    options: Sequence[str] = ()
    """The arguments with which the command imports the file. They are empty if none stores what the file means."""


class RefusalError(Exception):
    """Carries the problems of one attempt to `topology/files.py`, which turns them into an `InvalidFileError`."""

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


@dataclass(frozen=True)
class Options:
    """The caller's choices. See `import_file`."""

    format: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict[str, str])
    labels: Mapping[str, str] = field(default_factory=dict[str, str])
    is_lenient: bool = False
    sheet: str | None = None
    encoding: str = "utf-8"
    creates_nodes: bool = False
    keeps_extra: bool = False
    """Whether to fill in `Record.extra`, which an import does not need."""
    has_several_files: bool = False
    """Whether links may refer to the ids in another file."""
    pipes: dict[str, list[bytes]] = field(default_factory=dict[str, list[bytes]])
    """The contents of the files that can be read only once, which a refusal needs to try other options."""


@dataclass(frozen=True)
class BrokenCell:
    """A cell of a workbook that has an error or an uncalculated formula instead of a value."""

    problem: str

    def __str__(self) -> str:
        return "#ERROR"


class Row(NamedTuple):
    """One row, item or element of a file."""

    location: str
    cells: dict[str, Any]
    """The values by header."""
    id: str | None = None
    """The id that the file's structure gives a node."""
    bidirectional: bool | None = None
    """The direction that the file's structure gives a link."""
    is_drawn: bool = False
    """Whether the row is a shape of a drawing."""


class Layout(Enum):
    """The facts about a table that follow from its file's structure."""

    PLAIN = auto()  # A sheet or a list, which has only its headers to go by.
    INVENTORY = auto()  # A JSON list of another tool, such as `devices`.
    KEYED = auto()  # A JSON object, whose keys can serve as names.
    NODE_LINK = auto()
    GRAPHML = auto()


@dataclass
class Table:
    """The rows of one kind in a file."""

    kind: Kind
    samples: dict[str, list[Any]]
    """The first values that are not blank, for each header."""
    rows: Iterable[Row | Problem]
    decimal_mark: str = "."
    layout: Layout = Layout.PLAIN
    is_response: bool = False
    """Whether the rows are under a JSON key such as `results`, which does not identify their kind."""
    is_grid: bool = False
    """Whether the rows are the lines of a CSV file or a sheet."""
    is_graph: bool = False
    """Whether the rows are part of a GraphML or node-link file, whose links refer to ids."""
    has_broken_cells: bool = False
    quoted_rows: frozenset[str] = frozenset()
    """The locations of the rows whose leading `#` is in quotes, and therefore starts no comment."""


def is_blank(value: Any) -> bool:
    """Return whether a cell has no value."""
    return value is EMPTY or value is None or value == [] or (isinstance(value, str) and not value.strip())


def sample_columns(rows: Iterable[Row | Problem]) -> dict[str, list[Any]]:
    """Return the headers of the rows, each with its first values."""
    samples: dict[str, list[Any]] = {}
    for row in rows:
        if isinstance(row, Row):
            for header, value in row.cells.items():
                values = samples.setdefault(header, [])
                if len(values) < SAMPLE_SIZE and not is_blank(value) and not isinstance(value, BrokenCell):
                    values.append(value)
    return samples


def drain[T](items: list[T]) -> Iterator[T]:
    """Yield and remove the items of a list, so that their memory can be reused."""
    items.reverse()
    while items:
        yield items.pop()


class SizeBudget:
    """The share of the size limits that the files of one import have used."""

    _used = 0.0

    def spend(self, source: str, file_format: str, size: int) -> None:
        """Account for `size` more bytes, and reject the file if they exceed the limit."""
        self._used += size / MAX_BYTES[file_format]
        if self._used > 1:
            subject = "the unpacked workbook" if file_format == "xlsx" else "the input"
            limit = f"{MAX_BYTES[file_format] >> 20} MiB for {file_format}"
            raise unreadable(source, f"{subject} is larger than the limit of {limit}; import it in parts")


def check_value_count(source: str, format_name: str, count: int, size: int) -> None:
    """Reject a file that is far denser than an export, which has 9 bytes per value. A parsed value needs 110 bytes."""
    if count > (limit := max(MAX_JSON_VALUES, size // 4)):
        raise unreadable(source, f"the file has more than {limit:,} {format_name} values; import it in parts")
