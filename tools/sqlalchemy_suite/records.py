"""The record of each test, and the file in which a pytest process returns the records."""

import json
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path

type Rows = dict[str, list[str]]
"""The text of each row, by the name of its table."""
type Objects = dict[str, dict[str, str]]
"""The text of each loaded attribute, by the class and key of its object and then by its name."""

_SERVER_SUFFIX = re.compile(r"_postgresql\+psycopg(_\d+)*(?=::)")


@dataclass
class Flush:
    """The state of a Session after a flush that had changes."""

    rows: Rows | None
    """None if the transaction could not be read."""
    objects: Objects


@dataclass
class Record:
    """The result of one test with one kind of Session."""

    outcome: str = "passed"
    traceback: str = ""
    sessions: int = 0
    """The number of the test's Sessions that were replaced."""
    flushes: list[Flush] = field(default_factory=list)
    precompiled: int = 0
    """The number of flushes that the library has written with its own statements."""
    inherited: int = 0
    """The number of flushes that the library has left to SQLAlchemy."""


def name_test(node_id: str) -> str:
    """Return a test's id without the server's version, which SQLAlchemy appends to the names of some classes."""
    return _SERVER_SUFFIX.sub("", node_id)


def write_records(path: Path, records: dict[str, Record]) -> None:
    path.write_text(json.dumps({test: asdict(record) for test, record in records.items()}), "utf-8")


def read_records(path: Path) -> dict[str, Record]:
    records = {}
    for test, fields in json.loads(path.read_text("utf-8")).items():
        flushes = [Flush(**flush) for flush in fields.pop("flushes")]
        records[test] = Record(**fields, flushes=flushes)
    return records
