"""The pytest plugin that runs SQLAlchemy's tests with one kind of Session, and writes a record of each test."""

import gc
import json
import os
from collections import Counter
from collections.abc import Generator
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pytest

# SQLAlchemy's conftest.py must run before its testing package is imported.
lazy from sqlalchemy.dialects.postgresql import provision
lazy from sqlalchemy.testing import assertsql, config, fixtures

from tools.sqlalchemy_suite.database import SET_SEQUENCES
from tools.sqlalchemy_suite.records import Record, name_test, write_records
lazy from tools.sqlalchemy_suite.library_sessions import LibrarySessionReplacer
lazy from tools.sqlalchemy_suite.sessions import PlainSessionReplacer, SessionReplacer, patch

OPTIONS_VARIABLE = "SQLALCHEMY_SUITE"
_KEYS_PER_TEST = 1000


@dataclass(frozen=True)
class Options:
    """The options of a process, which it gets as JSON in `OPTIONS_VARIABLE`."""

    url: str
    records_path: str
    uses_library: bool
    commits: bool


class Recorder:
    """Keeps a record of each test, and ends the test's Sessions."""

    def __init__(self, replacer: SessionReplacer, admin: psycopg.Connection[Any], path: Path) -> None:
        self._replacer = replacer
        self._admin = admin
        self._path = path
        self._record = Record()
        self._records: dict[str, Record] = {}
        self._positions = Counter[type | None]()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Function) -> Generator[None]:
        self._record = Record()
        self._records[name_test(item.nodeid)] = self._record
        shares_rows = getattr(item.cls, "run_deletes", "each") != "each"
        self._replacer.begin_test(self._record, shares_rows=shares_rows)
        # If a test draws another number of keys with the library, all later tests of its class would differ too.
        self._positions[item.cls] += 1
        if not shares_rows:
            self._admin.execute(SET_SEQUENCES, [_KEYS_PER_TEST * self._positions[item.cls]])
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self) -> Generator[None]:
        # A collection removes the objects that a test has dropped from the Session, so its timing would decide which
        # objects are compared, and which of them a query finds already loaded. A test can still call `gc.collect()`.
        gc.disable()
        try:
            return (yield)
        finally:
            gc.enable()
            self._replacer.end_sessions()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None]:
        self._replacer.end_sessions()  # If the setup has failed, the test was not called.
        try:
            return (yield)
        finally:
            self._replacer.end_sessions()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.passed and self._record.outcome == "passed":
            self._record.outcome = report.outcome
            self._record.traceback = report.longreprtext

    def pytest_sessionfinish(self) -> None:
        write_records(self._path, self._records)  # A process that dies leaves no file, and so no partial result.


class _IgnoredStatements:
    """Passes every assertion on the text or the number of statements.

    Their listeners would turn off the precompiled flush. The comparison of rows and attributes takes their place.
    """

    accumulated = ()
    _final = ()

    def assert_(self, *_rules: object) -> None:
        pass


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart() -> None:
    provision._extensions.clear()  # The bundled server does not have them, and the ORM tests do not need them.


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Make the changes after SQLAlchemy has created its engine, and before the tests import what is replaced."""
    options = Options(**json.loads(os.environ[OPTIONS_VARIABLE]))
    admin = psycopg.connect(options.url, autocommit=True)
    session.config.add_cleanup(admin.close)
    engine: Any = config.db
    replacer: SessionReplacer
    if options.uses_library:
        replacer = LibrarySessionReplacer(engine, admin, options.url, commits=options.commits)
    else:
        replacer = PlainSessionReplacer(engine, admin, commits=options.commits)
    replacer.install()
    patch(assertsql, "assert_engine", lambda _engine: nullcontext(_IgnoredStatements()))
    _commit_fixtures(replacer)
    session.config.pluginmanager.register(Recorder(replacer, admin, Path(options.records_path)))


def _commit_fixtures(replacer: SessionReplacer) -> None:
    insert_for_class = vars(fixtures.TablesTest)["_setup_once_inserts"].__func__
    insert_for_test = fixtures.TablesTest._setup_each_inserts

    def commit_for_class(cls: Any) -> None:
        replacer.insert_fixtures(insert_for_class, cls)

    def commit_for_test(test: Any) -> None:
        replacer.insert_fixtures(insert_for_test, test)

    patch(fixtures.TablesTest, "_setup_once_inserts", classmethod(commit_for_class))
    patch(fixtures.TablesTest, "_setup_each_inserts", commit_for_test)
