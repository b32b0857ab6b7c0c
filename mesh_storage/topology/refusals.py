"""Explain why a file is refused, and find the options that import it by trying them."""

from __future__ import annotations

import re
import shlex
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from typing import TypeVar

from mesh_storage.errors import InvalidInputError
from mesh_storage.topology.records import (
    CREATE_NODES,
    EXAMPLES,
    HEADER,
    LENIENT,
    InvalidFileError,
    Problem,
    RefusalError,
    list_locations,
)
from mesh_storage.topology.tables import Options

T = TypeVar("T")
_MAX_TRIALS = 8
_MAX_GROUPS = 20
_VALUE = re.compile(r"""'[^']*'|"[^"]*"|-?\d+""")


def run_or_explain(run: Callable[[Options], T], try_options: Callable[[Options], object], options: Options) -> T:
    """Return the result of `run`, or raise `InvalidFileError` with all problems and the options that solve them.

    An option can reveal further problems, so `try_options`, which must store nothing, checks each suggestion.
    """
    try:
        return run(options)
    except RefusalError as error:
        refusal = error.with_traceback(None)  # The traceback keeps the rows in memory.
    problems: list[Problem] = []
    remaining = refusal.problems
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
        tried.update(step)
        for option in step:
            suggested = _apply_option(suggested, option)
        remaining = _list_problems(try_options, suggested)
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
