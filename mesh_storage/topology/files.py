"""Choose a file's format by its suffix, and read the file."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal, TypeAlias

from mesh_storage.errors import InvalidInputError
from mesh_storage.topology import csv_format, graphml_format, json_format
from mesh_storage.topology.collector import Collector
from mesh_storage.topology.records import Topology, raise_problems, unreadable
from mesh_storage.topology.text_encoding import decode

Format: TypeAlias = Literal["csv", "json", "graphml"]

MAX_FILE_BYTES = 2**28
_FORMATS: dict[str, Format] = {
    ".csv": "csv", ".tsv": "csv", ".txt": "csv", ".json": "json", ".graphml": "graphml", ".xml": "graphml"
}  # fmt: skip


def format_of(path: Path, given: str | None = None) -> Format:
    """Return the given format, or the format that the file's suffix stands for."""
    if given is not None and given not in _FORMATS.values():
        raise InvalidInputError("format must be 'csv', 'json' or 'graphml'", field="format")
    found = _FORMATS.get(path.suffix.lower() if given is None else f".{given}")
    if found is None:
        raise InvalidInputError(
            f"the format of {path} is unknown; use a file whose name ends in .csv, .json or .graphml", field="path"
        )
    return found


def read_file(path: str | os.PathLike[str]) -> Topology:
    """Read and validate a CSV, JSON or GraphML file of at most 256 MiB, without using a database.

    Raises:
        InvalidFileError: The file has invalid rows.
        InvalidInputError: The file is missing, too large, malformed or ambiguous. The message names the cause.
        ConfigurationError: The file is GraphML, and networkx is not installed.
    """
    collector = collect(path)
    raise_problems(collector.topology.source, collector.problems, collector.topology.warnings)
    return collector.topology


def collect(path: str | os.PathLike[str]) -> Collector:
    """Read a file like `read_file`, but return its invalid rows together with its valid rows."""
    file, collector = Path(path), Collector(os.fspath(path))
    kind, source = format_of(file), collector.topology.source
    try:
        with file.open("rb") as stream:
            is_too_large = os.fstat(stream.fileno()).st_size > MAX_FILE_BYTES
            data = b"" if is_too_large else stream.read(MAX_FILE_BYTES + 1)  # A pipe does not report its size.
    except OSError as error:
        raise unreadable(source, str(error.strerror)) from None
    if is_too_large or len(data) > MAX_FILE_BYTES:
        raise unreadable(source, f"the file is larger than the limit of {MAX_FILE_BYTES >> 20} MiB; split the file")
    if kind == "graphml":
        graphml_format.read(data, collector)
    else:
        (csv_format if kind == "csv" else json_format).read(decode(data, collector.topology), collector)
    return collector
