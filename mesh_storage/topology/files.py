"""Choose a file's format by its suffix, and read the file."""

from __future__ import annotations

import codecs
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal, TypeAlias

from mesh_storage._mapping import validation
from mesh_storage._mapping.labels import check_keys
from mesh_storage.errors import InvalidInputError
from mesh_storage.topology.columns import COLUMNS, quoted
from mesh_storage.topology.formats import csv_format, graphml_reader, json_format, xlsx_format
from mesh_storage.topology.limits import SizeBudget
from mesh_storage.topology.records import CONVERT_TEXT, Topology, raise_problems, unreadable
from mesh_storage.topology.row_validation import Collector
from mesh_storage.topology.tables import Options, Table

Format: TypeAlias = Literal["csv", "json", "graphml"]
InputFormat: TypeAlias = Literal["csv", "json", "graphml", "xlsx"]
Paths: TypeAlias = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]

_CHUNK_BYTES = 2**20
_FORMATS: dict[str, Format] = {
    ".csv": "csv", ".tsv": "csv", ".txt": "csv", ".json": "json", ".graphml": "graphml", ".xml": "graphml"
}  # fmt: skip

_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
_BINARY = {
    b"PK\x03\x04": "a workbook or a ZIP archive; pass --format xlsx, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save the sheet as CSV",
    b"\x1f\x8b": "compressed with gzip; decompress it",
}
_UTF8_CHARACTER = re.compile(rb"[\xc2-\xc5][\x80-\xbf]|[\xe2-\xef][\x80-\xbf]{2}")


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
    strict: bool | None = None,
    sheet: str | None = None,
) -> Topology:
    """Read and validate one or more files without using a database. The arguments are as for `import_file`.

    Raises:
        InvalidFileError: The file has invalid rows.
        InvalidInputError: The file is missing, too large, malformed or ambiguous. The message names the cause.
        ConfigurationError: The file is a workbook, and the extra `xlsx` is not installed.
    """
    collector = collect(path, Options(format, columns or {}, labels or {}, strict, sheet, keeps_extra=True))
    raise_problems(collector.topology.source, collector.problems, collector.topology.warnings)
    return collector.topology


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
    if options.strict is not None:
        validation.flag("strict", options.strict)
    for header in check_keys("labels", options.labels).values():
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
    if file_format == "xlsx":
        return xlsx_format.read(b"".join(chunks), file, options, budget)
    if file_format == "graphml":
        tables = graphml_reader.read(chunks, file)
    elif file_format == "json":
        tables = json_format.read(_decode(b"".join(chunks), file), file, options)
    else:
        tables = iter([csv_format.read(_decode(b"".join(chunks), file), file, options)])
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


def _decode(data: bytes, topology: Topology) -> str:
    """Return a file's text. Add a warning to `topology` if the encoding is only a guess."""
    for start, description in _BINARY.items():
        if data.startswith(start):
            raise unreadable(topology.source, f"the file is {description} first")
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), None)
    if encoding is None and b"\0" in data[:2]:
        encoding = "utf-16-be" if data[0] == 0 else "utf-16-le"
    try:
        return data.decode(encoding or "utf-8")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
    if encoding is None and not _UTF8_CHARACTER.search(data):
        with suppress(UnicodeDecodeError):
            text = data.decode("cp1252")
            topology.warnings.append(f"line {line} is not UTF-8, so the file was read as Windows-1252")
            return text
    raise unreadable(topology.source, f"line {line} has an unknown or a mixed encoding; save the file as UTF-8")
