"""Measure the time to import the library, using a new process for each import."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager

from benchmarks.harness.comparison import Baseline, Benchmark, Round, Sample, Workload
from benchmarks.harness.database import Database

_TIMED_IMPORT = """
import time
wall, cpu = time.perf_counter(), time.process_time()
{statement}
print(time.process_time() - cpu, time.perf_counter() - wall)
"""


@contextmanager
def import_library(_database: Database) -> Generator[Benchmark]:
    """Compare importing the library with importing its main dependencies. The first round writes the bytecode."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}

    def importing(statement: str) -> Round:
        def round_(calls: int) -> Sample:
            samples = [_run(_TIMED_IMPORT.format(statement=statement), environment) for _ in range(calls)]
            return Sample(sum(one.cpu for one in samples), sum(one.wall for one in samples))

        return round_

    orm = importing("import sqlalchemy.orm, sqlalchemy.dialects.postgresql")
    parts = importing("import sqlalchemy.orm, sqlalchemy.dialects.postgresql, psycopg, pydantic_settings")
    yield Benchmark(
        importing("from mesh_storage import MeshStorage"),  # The package imports its public names lazily.
        [Baseline("importing SQLAlchemy's ORM", orm), Baseline("importing its parts", parts)],
    )


def _run(code: str, environment: dict[str, str]) -> Sample:
    output = subprocess.run(
        [sys.executable, "-c", code], env=environment, check=True, stdout=subprocess.PIPE, text=True
    ).stdout
    cpu, wall = map(float, output.split())
    return Sample(cpu, wall)


WORKLOADS = [Workload("import mesh_storage", import_library, calls=3, quick_calls=1, turns=1, max_rounds=3)]
