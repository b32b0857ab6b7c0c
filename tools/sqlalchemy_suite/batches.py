"""Run a few of SQLAlchemy's test files in one pytest process, on a separate database."""

import hashlib
import itertools
import json
import os
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from importlib.metadata import version
from pathlib import Path

import psycopg
from sqlalchemy import make_url

from mesh_storage.testing import Databases
from tools.archives import ROOT
from tools.sqlalchemy_suite import plugin
from tools.sqlalchemy_suite.database import set_lock_timeout
from tools.sqlalchemy_suite.errors import SuiteError
from tools.sqlalchemy_suite.records import Record, read_records, write_records
from tools.sqlalchemy_suite.runs import Run, name_output

_FILES_PER_BATCH = 6
_TIMEOUT_S = 1800


@dataclass(frozen=True)
class Batch:
    """The files of a run that share a process."""

    run: Run
    files: tuple[str, ...]


def split_files(run: Run, files: list[str]) -> list[Batch]:
    return [Batch(run, part) for part in itertools.batched(files, _FILES_PER_BATCH, strict=False)]


class BatchRunner:
    """Runs batches of the tests in `source`, and keeps their logs in `home`. Several threads may use it."""

    def __init__(self, source: Path, home: Path, databases: Databases) -> None:
        self._source = source
        self._home = home
        self._databases = databases
        self._environment = _describe_environment(databases)

    def run_with_library(self, batch: Batch) -> dict[str, Record]:
        return self._run(batch, uses_library=True)

    def run_plain(self, batch: Batch) -> dict[str, Record]:
        """Return the records of a plain Session, which are reused because they do not depend on the library."""
        today = time.strftime("%F")  # Some tests store the current date.
        key = hashlib.sha256(f"{self._environment}{today}{batch}".encode()).hexdigest()
        cached = self._home / "plain" / f"{key}.json"
        if cached.exists():
            return read_records(cached)
        records = self._run(batch, uses_library=False)
        cached.parent.mkdir(exist_ok=True)
        partial = cached.with_suffix(".partial")
        write_records(partial, records)
        partial.replace(cached)
        return records

    def _run(self, batch: Batch, *, uses_library: bool) -> dict[str, Record]:
        folder = self._home / batch.run.name
        folder.mkdir(parents=True, exist_ok=True)
        kind = "library" if uses_library else "plain"
        log_path = name_output(folder, batch.files[0], f"{kind}.log")
        records_path = log_path.with_suffix(".json")
        records_path.unlink(missing_ok=True)

        with self._databases.fresh() as url:
            set_lock_timeout(url)
            options = plugin.Options(url, str(records_path), uses_library, batch.run.commits)
            status = self._call_pytest(batch, options, log_path)
        # Status 1 means that tests have failed, as some do with either kind of Session.
        if status not in (0, 1) or not records_path.exists():
            raise SuiteError(f"pytest did not finish, and ended with status {status}; see {log_path}")
        records = read_records(records_path)
        # Without this check, a batch whose every setup fails would only make the total smaller.
        if not uses_library and not any(record.outcome == "passed" for record in records.values()):
            raise SuiteError(f"no test has passed with a plain Session; see {log_path}")
        return records

    def _call_pytest(self, batch: Batch, options: plugin.Options, log_path: Path) -> int:
        import_paths = [path for path in (os.environ.get("PYTHONPATH"), str(ROOT)) if path]
        environment = {
            **os.environ,
            plugin.OPTIONS_VARIABLE: json.dumps(asdict(options)),
            "PYTHONPATH": os.pathsep.join(import_paths),
            "PYTHONHASHSEED": "0",
            "PYTEST_ADDOPTS": "",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        url = make_url(options.url).set(drivername="postgresql+psycopg").render_as_string(hide_password=False)
        # With -s, the tests import the installed SQLAlchemy instead of the copy in the source distribution.
        command = [sys.executable, "-s", "-m", "pytest", "-p", plugin.__name__, "-p", "no:cacheprovider"]
        command += [*batch.files, "--dburi", url, "--maxfail=0"]
        with log_path.open("wb") as log:
            try:
                return subprocess.call(
                    command, cwd=self._source, env=environment, stdout=log, stderr=log, timeout=_TIMEOUT_S
                )
            except subprocess.TimeoutExpired:
                raise SuiteError(f"pytest did not finish within {_TIMEOUT_S} s; see {log_path}") from None


def _describe_environment(databases: Databases) -> str:
    """Return the versions and the code on which the records of a plain Session depend."""
    with databases.fresh(with_schema=False) as url, psycopg.connect(url) as connection:
        server_version = connection.info.server_version
    packages = [version(name) for name in ("sqlalchemy", "psycopg", "pytest")]
    code = [path.read_text("utf-8") for path in sorted(Path(__file__).parent.glob("*.py"))]
    return repr((sys.version, server_version, packages, code))
