"""Compare what each test has done in a unit of work with what it has done in a plain Session."""

import json
import re
from dataclasses import asdict, dataclass, field

from tools.sqlalchemy_suite.errors import SuiteError
from tools.sqlalchemy_suite.records import Flush, Record

_EXCEPTION = re.compile(r"[\w.]+(Error|Warning|Failed)\b")
_SUMMARY_LENGTH = 200


@dataclass(frozen=True)
class Difference:
    """The first way in which a test differs."""

    summary: str
    details: str
    """The traceback, or the rows and objects of both Sessions."""


@dataclass
class Comparison:
    """The result of a run. It covers the tests that use a replaced Session and pass with the plain one."""

    compared: int = 0
    differences: dict[str, Difference] = field(default_factory=dict)
    precompiled: int = 0
    inherited: int = 0

    @property
    def same(self) -> int:
        return self.compared - len(self.differences)

    def add(self, plain: dict[str, Record], library: dict[str, Record]) -> None:
        """Compare the records of a batch."""
        for test, expected in plain.items():
            if expected.outcome != "passed" or not expected.sessions:
                continue
            if test not in library:
                raise SuiteError(f"{test} has run with a plain Session, but not with the library")
            found = library[test]
            self.compared += 1
            self.precompiled += found.precompiled
            self.inherited += found.inherited
            if difference := find_difference(expected, found):
                self.differences[test] = difference


def find_difference(plain: Record, library: Record) -> Difference | None:
    """Return None if a test also passes with the library, and has the same rows and attributes after each flush."""
    if library.outcome != "passed":
        return Difference(_summarize_traceback(library), library.traceback)

    expected = _list_writes(plain.flushes)
    found = _list_writes(library.flushes)
    for number, (theirs, ours) in enumerate(zip(expected, found, strict=False), 1):
        if summary := _compare_flushes(theirs, ours):
            return Difference(f"{summary} after flush {number}", _format_flushes([theirs], [ours]))
    if len(expected) != len(found):
        summary = f"{len(found)} flushes have written instead of {len(expected)}"
        return Difference(summary, _format_flushes(expected, found))
    return None


def _summarize_traceback(record: Record) -> str:
    lines = record.traceback.splitlines()
    exceptions = [line for line in lines if _EXCEPTION.match(line)]
    candidates = exceptions or lines or [record.outcome]
    return candidates[-1][:_SUMMARY_LENGTH]


def _list_writes(flushes: list[Flush]) -> list[Flush]:
    """Return the flushes that have changed rows. The two Sessions may differ in how often they flush nothing."""
    writes: list[Flush] = []
    for flush in flushes:
        if not writes or writes[-1].rows != flush.rows:
            writes.append(flush)
    return writes


def _compare_flushes(plain: Flush, library: Flush) -> str | None:
    if plain.rows != library.rows:
        return "the rows differ"
    # An object may have been collected in one process, and an attribute may be loaded in only one.
    for label, attributes in plain.objects.items():
        for name, expected in attributes.items():
            found = library.objects.get(label, {}).get(name, expected)
            if found != expected:
                return f"{label}.{name} is {found} instead of {expected}"
    return None


def _format_flushes(plain: list[Flush], library: list[Flush]) -> str:
    sides = {"plain": [asdict(flush) for flush in plain], "library": [asdict(flush) for flush in library]}
    return json.dumps(sides, indent=2, sort_keys=True)
