"""Read the list of expected differences, and check a run's differences against it."""

import tomllib
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from tools.sqlalchemy_suite.errors import SuiteError
from tools.sqlalchemy_suite.runs import RUNS

EXPECTED_DIFFERENCES = Path(__file__).with_name("expected_differences.toml")


class Group(BaseModel):
    """Tests that differ for one reason. The list's own header describes the fields."""

    model_config = ConfigDict(extra="forbid", strict=True)

    kind: Literal["harness", "documented rule", "refusal"]
    reason: str = Field(pattern=r"\w.*\.\s*$")
    varies: bool = False
    as_written: list[str] = []
    commit_after_flush: list[str] = []


class _Document(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)

    group: list[Group] = []


@dataclass(frozen=True)
class Expectations:
    """The tests that are expected to differ in one run."""

    groups: dict[str, Group]
    """The group of each test."""

    def list_unexpected(self, different: Collection[str]) -> list[str]:
        """Return the tests that differ although they are not listed."""
        return [test for test in different if test not in self.groups]

    def list_outdated(self, different: Collection[str], omitted_files: Collection[str]) -> list[str]:
        """Return the listed tests that should have differed but have not, perhaps because they no longer exist."""
        return [
            test
            for test, group in self.groups.items()
            if test not in different and not group.varies and find_file(test) not in omitted_files
        ]


def find_file(test: str) -> str:
    """Return the file in a test's id."""
    return test.partition("::")[0]


def read_expectations(path: Path) -> dict[str, Expectations]:
    """Return the expectations by the name of their run."""
    try:
        document = _Document.model_validate(tomllib.loads(path.read_text("utf-8")))
    except (tomllib.TOMLDecodeError, ValidationError) as error:
        raise SuiteError(f"{path} is not valid: {error}") from None

    expectations = {}
    for run in RUNS:
        groups = {}
        for group in document.group:
            for test in getattr(group, run):
                if test in groups:
                    raise SuiteError(f"{path} lists {test} twice for the run {run}; keep one reason")
                groups[test] = group
        expectations[run] = Expectations(groups)
    return expectations
