"""Check that the undocumented dependency APIs used by the library exist. A failure names the code that needs them."""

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
from sqlalchemy import inspect
from sqlalchemy.orm import InstanceState

from mesh_storage import Node
from mesh_storage.embedded.server import programs

ROOT = Path(__file__).parent.parent

USED = {
    "alembic.autogenerate.api:AutogenContext.run_object_filters": "alembic_hooks.py: applies `_object_filters`",
    "alembic.runtime.environment:EnvironmentContext.__enter__": "alembic_hooks.py: one migration thread at a time",
    "alembic.runtime.migration:MigrationContext.configure": "ops.py: `opts` marks a caller's transaction",
    "dotenv.parser:parse_stream": "env_file.py: line numbers in .env files",
    "opentelemetry.trace:ProxyTracer._tracer": "pool_metrics.py: skips spans until there is a global provider",
    "psycopg:AsyncConnection._start_query": "deadline_connection.py: sessions begin transactions like repositories",
    "psycopg:AsyncConnection.wait": "deadline_connection.py: a timeout for each wait on the server",
    "psycopg:Connection._start_query": "deadline_connection.py: sessions begin transactions like repositories",
    "psycopg:Connection.wait": "deadline_connection.py: a timeout for each wait on the server",
    "psycopg:AsyncConnection._deallocate": "deadline_connection.py: detects when psycopg drops prepared statements",
    "psycopg:Connection._deallocate": "deadline_connection.py: detects when psycopg drops prepared statements",
    "psycopg.adapt:Transformer.dump_sequence": "connection.py: statements reuse their adapters",
    "psycopg.adapt:Transformer.encoding": "arrays.py: strings are joined only if the encoding is UTF-8",
    "psycopg.adapt:Transformer.load_rows": "timestamps.py: reloads timestamps outside Python's range",
    "psycopg.adapt:Transformer.set_pgresult": "timestamps.py: reloads timestamps outside Python's range",
    "psycopg.errors:error_from_result": "connection.py: raises the same errors as a cursor",
    "psycopg.generators:execute": "deadline_connection.py: sends a statement without a cursor",
    "psycopg.generators:fetch_many": "prepared.py: pipelines a statement with BEGIN",
    "psycopg.generators:send": "prepared.py: pipelines a statement with BEGIN",
    "psycopg.pq:Conninfo.get_defaults": "libpq_env.py: lists the variables that libpq reads",
    "psycopg.pq:PGconn.connect_poll": "multihost.py: connects to hosts concurrently, without PGTZ and PGSERVICE",
    "psycopg.pq:PGconn.connect_start": "multihost.py: connects to hosts concurrently, without PGTZ and PGSERVICE",
    "psycopg.pq:PGconn.error_message": "multihost.py: the reason why a connection failed",
    "psycopg.pq:PGconn.info": "multihost.py, conninfo.py: parameters from service files and the environment",
    "psycopg.pq:PGconn.nonblocking": "multihost.py: psycopg's connections expect non-blocking mode",
    "psycopg.waiting:Ready.NONE": "tls_buffer.py, large_sends.py: a generator woken without input waits again",
    "psycopg.pq:PGconn.socket": "multihost.py: detects which host has responded",
    "psycopg.types.array:ListBinaryDumper.upgrade": "arrays.py: finds the element dumper in `sub_dumper`",
    "psycopg.types.string:BytesBinaryDumper": "arrays.py: this dumper's elements are joined in C",
    "psycopg.types.string:StrBinaryDumper": "arrays.py: this dumper's elements are joined in C",
    "psycopg.waiting:WAIT_W": "socket_wait.py: keeps a socket registered with the event loop between waits",
    "psycopg.waiting:WAIT_R": "socket_wait.py: keeps a socket registered with the event loop between waits",
    "psycopg.waiting:READY_R": "socket_wait.py: keeps a socket registered with the event loop between waits",
    "psycopg.waiting:READY_W": "socket_wait.py: keeps a socket registered with the event loop between waits",
    "psycopg.waiting:wait": "socket_wait.py: a timeout for each wait on the server",
    "psycopg.waiting:wait_poll": "socket_wait.py: cooperates with gevent if it patches after the import",
    "psycopg.waiting:wait_async": "socket_wait.py: a timeout for each wait on the server",
    "sqlalchemy:Engine._has_events": "connection.py: checks for listeners without a function call",
    "sqlalchemy:Engine.dispatch": "events/listeners.py: finds the listeners of repository statements",
    "sqlalchemy:Pool.dispatch": "pool_entry.py: emits checkout and checkin for each use of a connection",
    "sqlalchemy:Pool._create_connection": "pool_entry.py: opens a connection without a checkout in the wrong thread",
    "sqlalchemy.pool:_ConnectionFairy._close_special": "pool_entry.py: `Connection.close` calls it",
    "sqlalchemy.pool:_ConnectionFairy._connection_record": "pool_entry.py: execution options look it up",
    "sqlalchemy.engine.result:SimpleResultMetaData": "execution.py: the result for after_execute listeners",
    "sqlalchemy.event.attr:_EmptyListener.for_modify": "constructor.py, listeners.py: detects later listeners",
    "sqlalchemy:BindParameter._clone": "criteria_cache.py: turns an IN list into an array with the same key",
    "sqlalchemy:ClauseList._construct_raw": "criteria_cache.py: builds one cache key for all criteria cheaply",
    "sqlalchemy:ClauseElement._generate_cache_key": "criteria_cache.py: reuses a statement if only values differ",
    "sqlalchemy.dialects.postgresql.psycopg:dialect._backslash_escapes": "column_codecs.py: LIKE ... ESCAPE",
    "sqlalchemy.dialects.postgresql.psycopg:dialect._has_native_hstore": "column_codecs.py: sends hstore as text",
    "sqlalchemy.orm:InstanceState.parents": "duplicate_reads.py: a row that another read keeps is not an orphan",
    "sqlalchemy.orm:InstanceState._pending_mutations": "relationship_changes.py: drops a duplicate's queued backrefs",
    "sqlalchemy.orm:InstanceState._get_pending_mutation": "relationship_changes.py: queues backrefs without events",
    "sqlalchemy.orm.writeonly:WriteOnlyHistory": "relationship_changes.py: `_modified_event` returns it for rewriting",
    "sqlalchemy.orm.events:InstanceEvents._listen": "allowlist_extensions.py: its wrapper keeps the listener in `fn`",
    "sqlalchemy.orm:Session._autoflush": "session.py: autoflush does not compare the JSON of all objects",
    "sqlalchemy:Select._with_options": "session_tracker.py: loader criteria may use JSON that was changed in place",
    "sqlalchemy.orm:QueryContext.default_load_options._populate_existing": "session_tracker.py: query reloads JSON",
    "sqlalchemy.orm:SessionTransaction._prepare_impl": "session.py: runs before_commit listeners before the COMMIT",
    "sqlalchemy.orm:SessionTransaction._connection_for_bind": "private_session.py: it fills `_connections`",
    "sqlalchemy.orm.events:SessionEvents.dispatch._event_names": "session_class.py: every Session event is watched",
    "sqlalchemy.sql.base:ExecutableOption": "eager_loading.py: `load=` accepts loader options",
    "sqlalchemy.util:await_only": "concurrency.py: an async session joins the unit of work",
    "sqlalchemy.util:greenlet_spawn": "concurrency.py: runs SQLAlchemy's sync functions under asyncio",
}


@pytest.mark.parametrize("name", USED)
def test_undocumented_dependency_api_still_exists(name: str) -> None:
    module, _, path = name.partition(":")
    try:
        reduce(getattr, path.split("."), import_module(module))
    except AttributeError:
        pytest.fail(f"{name} is gone; it was for {USED[name]}")


def test_instance_state_can_be_constructed_and_records_committed_values() -> None:
    """models/base.py constructs a state on first use, and copies its `committed_state`. Both are undocumented."""
    node = Node(name="old")
    state = vars(node)["_sa_instance_state"] = InstanceState(node, inspect(Node).class_manager)
    node.name = "new"
    assert state.committed_state == {"name": "old"}


@pytest.mark.parametrize("number", ["16", "18"])
def test_bundled_postgres_binaries_exist_at_expected_paths(number: str) -> None:
    for name in ("initdb", "postgres", "pg_dump", "pg_restore"):
        assert (programs(number) / name).exists()


def test_every_imported_package_is_declared_as_dependency() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lists = (project["dependencies"], *project["optional-dependencies"].values())
    declared = {canonicalize_name(Requirement(each).name) for each in chain(*lists)}
    imports = re.compile(r"^\s*(?:from|import) (\w+)", re.MULTILINE)
    files = [*(ROOT / "mesh_storage").rglob("*.py"), *(ROOT / "alembic").rglob("*.py")]
    imported = {name for file in files for name in imports.findall(file.read_text())}
    owners = packages_distributions()
    used = {name: {canonicalize_name(owner) for owner in owners.get(name, [])} for name in imported}
    # This is imported only for type checking.
    assert {name for name, by in used.items() if by and not by & declared} == {"typing_extensions"}


def test_alembic_exposes_current_command_in_context_options(tmp_path: Path) -> None:
    """schema/migrations/app_env.py uses these options to deploy the library's schema only for `upgrade`."""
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
