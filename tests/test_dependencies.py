"""What is used of dependencies though they do not document it: each name is there, or the test says what needs it."""

from __future__ import annotations

import re
import tomllib
from functools import reduce
from importlib import import_module
from importlib.metadata import packages_distributions
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from mesh_storage.embedded.server import programs

ROOT = Path(__file__).parent.parent

USED = {
    "alembic.autogenerate.api:AutogenContext.run_object_filters": "environments.py: it runs `_object_filters`",
    "alembic.runtime.environment:EnvironmentContext.__enter__": "environments.py: one thread at a time is in one",
    "alembic.runtime.migration:MigrationContext.configure": "migration.py: `opts` tells a migration of a caller's own",
    "dotenv.parser:parse_stream": "settings: where the lines of a .env file are",
    "psycopg:AsyncConnection._start_query": "timed.py: a session begins transactions as repositories do",
    "psycopg:AsyncConnection.wait": "timed.py: each wait for the server has a limit",
    "psycopg:Connection._start_query": "timed.py: a session begins transactions as repositories do",
    "psycopg:Connection.wait": "timed.py: each wait for the server has a limit",
    "psycopg:AsyncConnection._deallocate": "timed.py: psycopg has deallocated our prepared statements with its own",
    "psycopg:Connection._deallocate": "timed.py: psycopg has deallocated our prepared statements with its own",
    "psycopg.adapt:Transformer.dump_sequence": "connection.py: statements keep their adapters",
    "psycopg.adapt:Transformer.encoding": "arrays.py: texts are joined if they are sent in UTF-8",
    "psycopg.adapt:Transformer.load_rows": "timestamps.py: times beyond Python's are read again",
    "psycopg.adapt:Transformer.set_pgresult": "timestamps.py: times beyond Python's are read again",
    "psycopg.errors:error_from_result": "connection.py: the errors are those of a cursor",
    "psycopg.generators:execute": "timed.py: a statement is sent without a cursor",
    "psycopg.generators:fetch_many": "prepared.py: a statement goes along with BEGIN",
    "psycopg.generators:send": "prepared.py: a statement goes along with BEGIN",
    "psycopg.pq:Conninfo.get_defaults": "environment.py: which variables libpq reads",
    "psycopg.pq:PGconn.connect_poll": "connecting.py: hosts are asked side by side, without PGTZ and PGSERVICE",
    "psycopg.pq:PGconn.connect_start": "connecting.py: hosts are asked side by side, without PGTZ and PGSERVICE",
    "psycopg.pq:PGconn.error_message": "connecting.py: why a server refuses",
    "psycopg.pq:PGconn.info": "connecting.py, engine.py: what a service file and the environment say",
    "psycopg.pq:PGconn.nonblocking": "connecting.py: as psycopg's connections expect",
    "psycopg.waiting:Ready.NONE": "tls.py, large_sends.py: a generator that is woken without input waits again",
    "psycopg.pq:PGconn.socket": "connecting.py: which of several hosts has answered",
    "psycopg.types.array:ListBinaryDumper.upgrade": "arrays.py: it knows how elements are written, by its `sub_dumper`",
    "psycopg.types.string:BytesBinaryDumper": "arrays.py: elements that it writes are joined in C",
    "psycopg.types.string:StrBinaryDumper": "arrays.py: elements that it writes are joined in C",
    "psycopg.waiting:WAIT_W": "readiness.py: a connection stays with the event loop from one wait to the next",
    "psycopg.waiting:WAIT_R": "readiness.py: a connection stays with the event loop from one wait to the next",
    "psycopg.waiting:READY_R": "readiness.py: a connection stays with the event loop from one wait to the next",
    "psycopg.waiting:READY_W": "readiness.py: a connection stays with the event loop from one wait to the next",
    "psycopg.waiting:wait": "readiness.py: each wait for the server has a limit",
    "psycopg.waiting:wait_async": "readiness.py: each wait for the server has a limit",
    "sqlalchemy:Engine._has_events": "connection.py: whether to look for listeners costs no call",
    "sqlalchemy:Engine.dispatch": "events.py: listeners hear of the statements of repositories",
    "sqlalchemy.event.attr:_EmptyListener.for_modify": "constructor.py, listeners.py: later listeners are seen",
    "sqlalchemy:BindParameter._clone": "queries.py: the list of an IN becomes an array with the same key",
    "sqlalchemy:ClauseList._construct_raw": "queries.py: criteria have one cache key together, at no more cost",
    "sqlalchemy:ClauseElement._generate_cache_key": "queries.py: criteria that differ in values are one statement",
    "sqlalchemy.dialects.postgresql.psycopg:dialect._backslash_escapes": "values.py: the ESCAPE of a LIKE",
    "sqlalchemy.dialects.postgresql.psycopg:dialect._has_native_hstore": "values.py: hstore is sent as text",
    "sqlalchemy.orm:Session._autoflush": "session.py: a flush before a query does not compare the JSON of all objects",
    "sqlalchemy:Select._with_options": "held.py: loader criteria may depend on JSON that was changed in place",
    "sqlalchemy.orm:QueryContext.default_load_options._populate_existing": "held.py: such a query overwrites JSON",
    "sqlalchemy.orm:SessionTransaction._prepare_impl": "session.py: before_commit listeners run before the COMMIT",
    "sqlalchemy.orm:SessionTransaction._connection_for_bind": "private_session.py: it fills `_connections`",
    "sqlalchemy.orm.events:SessionEvents.dispatch._event_names": "session_class.py: every Session event is watched",
    "sqlalchemy.sql.base:ExecutableOption": "related.py: `load=` takes loader options",
    "sqlalchemy.util:await_only": "concurrency.py: a session of asyncio joins the unit of work",
    "sqlalchemy.util:greenlet_spawn": "concurrency.py: SQLAlchemy's blocking functions run in asyncio",
}


@pytest.mark.parametrize("name", USED)
def test_what_no_document_promises_is_there(name: str) -> None:
    module, _, path = name.partition(":")
    try:
        reduce(getattr, path.split("."), import_module(module))
    except AttributeError:
        pytest.fail(f"{name} is gone; it was for {USED[name]}")


@pytest.mark.parametrize("number", ["16", "18"])
def test_the_bundled_programs_are_where_the_package_had_them(number: str) -> None:
    for name in ("initdb", "postgres", "pg_dump", "pg_restore"):
        assert (programs(number) / name).exists()


def test_whatever_is_imported_is_declared() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lists = (project["dependencies"], *project["optional-dependencies"].values())
    declared = {canonicalize_name(Requirement(each).name) for each in chain(*lists)}
    imports = re.compile(r"^\s*(?:from|import) (\w+)", re.MULTILINE)
    files = [*(ROOT / "mesh_storage").rglob("*.py"), *(ROOT / "alembic").rglob("*.py")]
    imported = {name for file in files for name in imports.findall(file.read_text())}
    owners = packages_distributions()
    used = {name: {canonicalize_name(owner) for owner in owners.get(name, [])} for name in imported}
    assert {name for name, by in used.items() if by and not by & declared} == {"typing_extensions"}  # for types alone


def test_alembic_names_the_command_in_the_context_options(tmp_path: Path) -> None:
    """schema/environment.py deploys the library's schema only for `upgrade`, which it recognizes by these options."""
    from alembic import command
    from alembic.config import Config

    (tmp_path / "versions").mkdir()
    (tmp_path / "env.py").write_text(
        "from alembic import context\n"
        "context.configure(dialect_name='postgresql')\n"
        "options = context.get_context().environment_context.context_opts\n"
        "context.config.attributes['seen'].append((options['fn'].__name__, options['destination_rev']))\n"
    )
    config = Config(attributes={"seen": []})
    config.set_main_option("script_location", str(tmp_path))
    for run in (command.upgrade, command.downgrade, command.stamp):
        run(config, "head")
    upgrade, *others = config.attributes["seen"]
    assert upgrade == ("upgrade", "head")
    assert "upgrade" not in dict(others)
