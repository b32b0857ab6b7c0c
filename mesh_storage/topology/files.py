"""Read a file in the format of its suffix. If it is refused, explain why, and find the options that import it."""

import codecs
import os
import re
import shlex
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Literal

import webencodings

from mesh_storage._mapping import validation
from mesh_storage._mapping.validation import check_label_keys
from mesh_storage.errors import InvalidInputError
from mesh_storage.topology.columns import COLUMNS, quoted
from mesh_storage.topology.formats import csv_format, graphml_format, json_format, xlsx_format
from mesh_storage.topology.records import (
    CONVERT_TEXT,
    CREATE_NODES,
    EXAMPLES,
    HEADER,
    LENIENT,
    InvalidFileError,
    Options,
    Problem,
    RefusalError,
    SizeBudget,
    Table,
    Topology,
    list_locations,
    unreadable,
)
from mesh_storage.topology.row_validation import Collector

Format = Literal["csv", "json", "graphml"]
InputFormat = Literal["csv", "json", "graphml", "xlsx"]
type Paths = str | os.PathLike[str] | Sequence[str | os.PathLike[str]]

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
_MAX_TRIALS = 8
_MAX_GROUPS = 20
_VALUE = re.compile(r"""'[^']*'|"[^"]*"|-?\d+""")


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
    except LookupError, UnicodeError:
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
        tables = graphml_format.read(chunks, file)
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


def run_or_explain[T](run: Callable[[Options], T], try_options: Callable[[Options], object], options: Options) -> T:
    """Return the result of `run`, or raise `InvalidFileError` with all problems and the options that solve them.

    An option can reveal further problems, so `try_options`, which must store nothing, checks each suggestion.
    """
    try:
        return run(options)
    except RefusalError as error:
        refusal = error.with_traceback(None)  # The traceback keeps the rows in memory.
    problems: list[Problem] = []
    remaining = refusal.problems
    unsolved: list[Problem] = []
    tried: set[str] = set()
    suggested = options
    for _ in range(_MAX_TRIALS):
        # A misread header causes problems in the rows. The real ones among them come up again in the next trial.
        in_header = [problem for problem in remaining if problem.location.startswith(HEADER)]
        header_options = _choose_options(in_header, tried | {LENIENT})
        step = header_options or _choose_options(remaining, tried)
        if not step:
            break
        problems += in_header if header_options else remaining
        if LENIENT in step:  # It also hides the problems for which it would store a wrong value, or drop a row.
            unsolved = [problem for problem in remaining if LENIENT not in problem.options]
        tried.update(step)
        for option in step:
            suggested = _apply_option(suggested, option)
        remaining = _list_problems(try_options, suggested)
    remaining += unsolved
    lines = _describe_options(options, suggested, is_sufficient=not remaining)
    error_to_raise = build_refusal(RefusalError(refusal.source, problems + remaining, refusal.warnings), *lines)
    error_to_raise.options = () if remaining else _list_arguments(options, suggested)
    raise error_to_raise


def _choose_options(problems: list[Problem], tried: set[str]) -> list[str]:
    """Return the best untried option of each problem. `--lenient` accepts the most, so it comes last."""
    choices = dict.fromkeys(problem.options for problem in problems)
    best = [option for options in choices if (option := next((item for item in options if item not in tried), None))]
    return [option for option in best if option != LENIENT] or best


def _apply_option(options: Options, option: str) -> Options:
    if option == LENIENT:
        return replace(options, is_lenient=True)
    if option == CREATE_NODES:
        return replace(options, creates_nodes=True)
    name, _, header = option.removeprefix("--column ").partition("=")
    return replace(options, columns={**options.columns, name: header})


def _list_problems(try_options: Callable[[Options], object], options: Options) -> list[Problem]:
    try:
        try_options(options)
    except RefusalError as error:
        return error.problems
    except InvalidInputError as error:
        return [Problem("the input", "", str(error))]
    return []


def _list_arguments(given: Options, suggested: Options) -> tuple[str, ...]:
    """Return the arguments to add to the command."""
    arguments: list[str] = []
    for name, header in suggested.columns.items():
        if given.columns.get(name) != header:
            arguments += ["--column", f"{name}={header}"]
    if suggested.creates_nodes != given.creates_nodes:
        arguments.append(CREATE_NODES)
    if suggested.is_lenient != given.is_lenient:
        arguments.append(LENIENT)
    return tuple(arguments)


def _describe_options(given: Options, suggested: Options, *, is_sufficient: bool) -> list[str]:
    if not (arguments := _list_arguments(given, suggested)):
        return []
    keywords = {
        f"columns={suggested.columns!r}": suggested.columns != given.columns,
        "create_nodes=True": CREATE_NODES in arguments,
        "strict=False": LENIENT in arguments,
    }
    start = "Correct the file, or" if is_sufficient else "Correct the problems that have no option. For the others,"
    return [
        f"{start} accept the changes above with these options:",
        f"  Python:  {', '.join(keyword for keyword, is_needed in keywords.items() if is_needed)}",
        f"  command: {shlex.join(arguments)}",
    ]


def build_refusal(refusal: RefusalError, *advice: str) -> InvalidFileError:
    """Return the error for the caller. Its message includes the warnings, which may explain the problems."""
    by_cell: dict[tuple[str, str], Problem] = {}
    for problem in refusal.problems:
        first = by_cell.setdefault((problem.location, problem.column), problem)
        if first.options and not problem.options:  # It would remain after the first one is solved.
            by_cell[problem.location, problem.column] = problem
    problems = sorted(by_cell.values(), key=_find_line)
    count = f"{len(problems):,} problem{'s' if len(problems) > 1 else ''}"
    lines = [f"{refusal.source} has {count}, so nothing was stored:", *_group_problems(problems)]
    lines += [f"  warning: {warning}" for warning in refusal.warnings]
    error = InvalidFileError("\n".join([*lines, *advice]), field="path")
    error.problems = problems
    return error


def _find_line(problem: Problem) -> int:
    """Return the line number of a problem in a CSV file. The problems of other formats keep their order."""
    line = re.fullmatch(r"line (\d+)", problem.location)
    return int(line[1]) if line else 0


def _group_problems(problems: list[Problem]) -> list[str]:
    """Return one line for each group of problems that differ only in their values."""
    groups = defaultdict[tuple[str, str], list[Problem]](list)
    for problem in problems:
        groups[problem.column, _VALUE.sub("", problem.message)].append(problem)
    lines: list[str] = []
    for group in [*groups.values()][:_MAX_GROUPS]:
        for problem in group if len(group) <= EXAMPLES else group[:1]:
            column = f", column {problem.column}" if problem.column else ""
            lines.append(f"  {problem.location}{column}: {problem.message}")
        if len(group) > EXAMPLES:
            lines[-1] += f" ({len(group):,} times: {list_locations([problem.location for problem in group])})"
    if len(groups) > _MAX_GROUPS:
        lines.append(f"  and {len(groups) - _MAX_GROUPS:,} more kinds of problems; --json lists them all")
    return lines
