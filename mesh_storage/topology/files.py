"""Choose a file's format by its suffix, and read the file."""

from __future__ import annotations

import codecs
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Literal, TypeAlias

import webencodings

from mesh_storage._mapping import validation
from mesh_storage._mapping.labels import check_label_keys
from mesh_storage.errors import InvalidInputError
from mesh_storage.topology.columns import COLUMNS, quoted
from mesh_storage.topology.formats import csv_format, graphml_reader, json_format, xlsx_format
from mesh_storage.topology.limits import SizeBudget
from mesh_storage.topology.records import CONVERT_TEXT, RefusalError, Topology, unreadable
from mesh_storage.topology.refusals import run_or_explain
from mesh_storage.topology.row_validation import Collector
from mesh_storage.topology.tables import Options, Table

Format: TypeAlias = Literal["csv", "json", "graphml"]
InputFormat: TypeAlias = Literal["csv", "json", "graphml", "xlsx"]
Paths: TypeAlias = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]

_CHUNK_BYTES = 2**20
_FORMATS: dict[str, Format] = {
    ".csv": "csv", ".tsv": "csv", ".txt": "csv", ".json": "json", ".graphml": "graphml", ".xml": "graphml"
}  # fmt: skip

_CHOOSE_ENCODING = (
    "save the file as UTF-8, or pass its encoding with --encoding (encoding= in Python); Windows uses cp1252 for "
    "Western European languages, cp1250 for Central European ones and cp1251 for Cyrillic"
)
_BINARY = {
    b"PK\x03\x04": "a workbook or a ZIP archive; pass --format xlsx, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save the sheet as CSV",
    b"\x1f\x8b": "compressed with gzip; decompress it",
}


def format_of(path: Path, given: str | None = None) -> Format:
    """Return the given format, or the format that the file's suffix stands for."""
    if given is not None and given not in _FORMATS.values():
        raise InvalidInputError("format must be 'csv', 'json' or 'graphml'", field="format")
    if found := _FORMATS.get(path.suffix.lower() if given is None else f".{given}"):
        return found
    remedy = "use a file whose name ends in .csv, .json or .graphml"
    raise InvalidInputError(f"the format of {path} is unknown; {remedy}", field="path")


def read_file(
    path: Paths,
    *,
    format: InputFormat | None = None,  # noqa: A002 - the name of the command's option
    columns: Mapping[str, str] | None = None,
    labels: Mapping[str, str] | None = None,
    strict: bool = True,
    sheet: str | None = None,
    encoding: str = "utf-8",
) -> Topology:
    """Read and validate one or more files without using a database. The arguments are as for `import_file`.

    Raises:
        InvalidFileError: The file cannot be stored as it is written.
        InvalidInputError: The file is missing, too large or malformed. The message names the cause.
        ConfigurationError: The file is a workbook, and the extra `xlsx` is not installed.
    """

    def read(options: Options) -> Topology:
        collector = collect(path, options)
        if collector.problems:
            raise RefusalError(collector.topology.source, collector.problems, collector.topology.warnings)
        return collector.topology

    options = Options(format, columns or {}, labels or {}, is_lenient(strict), sheet, encoding, keeps_extra=True)
    return run_or_explain(read, read, options)


def is_lenient(strict: object) -> bool:
    """Return whether the caller has turned `strict` off. None stands for the default."""
    return strict is not None and not validation.flag("strict", strict)


def collect(path: Paths, options: Options) -> Collector:
    """Read files like `read_file`, but return their invalid rows together with their valid rows."""
    _check_options(options)
    paths = [path] if isinstance(path, (str, os.PathLike)) else path
    names = [os.fspath(item) for item in paths]
    sources = {name: "standard input" if name == "-" else name for name in names}
    if not sources:
        raise InvalidInputError("path must name at least one file", field="path")
    options = replace(options, has_several_files=len(sources) > 1)
    collector = Collector(Topology(" + ".join(sources.values())), options)
    budget = SizeBudget()
    for name, source in sources.items():
        file = Topology(source, warnings=collector.topology.warnings)
        for place, table in _read_tables(name, file, options, budget):
            collector.add_table(place, table)
    collector.finish()
    return collector


def _check_options(options: Options) -> None:
    if options.format not in (None, "xlsx", *_FORMATS.values()):
        raise InvalidInputError("format must be 'csv', 'json', 'graphml' or 'xlsx'", field="format")
    try:
        "".encode(validation.text("encoding", options.encoding))
    except (LookupError, UnicodeError):
        message = f"there is no encoding {quoted(options.encoding)}; use one of Python's names, such as cp1252"
        raise InvalidInputError(message, field="encoding") from None
    for header in check_label_keys("labels", options.labels).values():
        validation.text("labels", header)
    known = [*COLUMNS["nodes"] | COLUMNS["routes"], "id"]
    for name, header in options.columns.items():
        validation.text("columns", header, empty=True)
        if name not in known:
            raise InvalidInputError(f"there is no column {quoted(name)}; use {', '.join(known)}", field="columns")


def _read_tables(path: str, file: Topology, options: Options, budget: SizeBudget) -> Iterator[tuple[str, Table]]:
    suffix = Path(path).suffix.lower()
    file_format = options.format or ("xlsx" if suffix in (".xlsx", ".xlsm") else _FORMATS.get(suffix))
    if file_format is None and suffix in (".yml", ".yaml", ".ini", ".cfg", ".toml"):
        raise unreadable(file.source, CONVERT_TEXT)
    if file_format is None:
        remedy = "pass --format, or use a file whose name ends in .xlsx, .csv, .json or .graphml"
        raise InvalidInputError(f"the format of {file.source} is unknown; {remedy}; {CONVERT_TEXT}", field="path")
    chunks = _read_chunks(path, file.source, file_format, budget)
    if path == "-" or not os.path.isfile(path):  # noqa: PTH113 - `Path.is_file` raises some errors
        options.pipes[path] = options.pipes.get(path) or [*chunks]
        chunks = iter(options.pipes[path])
    if file_format == "xlsx":
        return xlsx_format.read(b"".join(chunks), file, options, budget)
    if file_format == "graphml":
        tables = graphml_reader.read(chunks, file)
    elif file_format == "json":
        tables = json_format.read(_decode(b"".join(chunks), file.source, options.encoding), file, options)
    else:
        tables = iter([csv_format.read(_decode(b"".join(chunks), file.source, options.encoding), file, options)])
    return ((file.source, table) for table in tables)


def _read_chunks(path: str, source: str, file_format: str, budget: SizeBudget) -> Iterator[bytes]:
    try:
        with nullcontext(sys.stdin.buffer) if path == "-" else Path(path).open("rb") as stream:
            size = 0 if path == "-" else os.fstat(stream.fileno()).st_size
            budget.spend(source, file_format, size)
            while chunk := stream.read(_CHUNK_BYTES):
                budget.spend(source, file_format, max(0, len(chunk) - size))  # A pipe does not report its size.
                size = max(0, size - len(chunk))
                yield chunk
    except OSError as error:
        raise unreadable(source, str(error.strerror)) from None


def _decode(data: bytes, source: str, encoding: str) -> str:
    """Return a file's text. A byte order mark overrides the encoding."""
    for start, description in _BINARY.items():
        if data.startswith(start):
            raise unreadable(source, f"the file is {description} first")
    try:
        text, _ = webencodings.decode(data, webencodings.Encoding(encoding, codecs.lookup(encoding)), errors="strict")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise unreadable(source, f"line {line} is not valid {encoding}; {_CHOOSE_ENCODING}") from None
    if "\0" in text:
        remedy = "save it as UTF-8, or pass its encoding, such as --encoding utf-16-le"
        raise unreadable(source, f"the file contains NUL characters if it is read as {encoding}; {remedy}")
    return text
