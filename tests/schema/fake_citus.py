"""A fake Citus on plain PostgreSQL, which answers Citus-specific queries and records all statements."""

import re
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Self

from tests.support.schema_helpers import Connection

_STEP = re.compile(r"(?:-- |SET LOCAL search_path|UPDATE|CREATE|ALTER|DROP|SELECT (?:create_|citus_|truncate_))")
_MADE = re.compile(r"SELECT (create_distributed_table|citus_add_local|truncate_local)\w*\('\"public\".\"(\w+)\"'")
_LIMITS = ("statement_timeout", "lock_timeout", "idle_in_transaction_session_timeout")


class Citus:
    """The simulated Citus state of a server, and the statements that the server received."""

    def __init__(self) -> None:
        self.methods: dict[str, str] = {}
        self.nodes = [(0, False), (1, True)]
        self.parameters = {"wal_level": "logical"}
        self.refused: dict[str, str] = {}
        """Maps each worker to the role whose login it rejects."""
        self.before: dict[str, Callable[[], object]] = {}
        """Maps a SQL fragment to a callback that runs once, before the first step that contains the fragment."""
        self.limits: dict[str, tuple[str, ...]] = {}
        """The distribution statements that were executed, each with its session's timeouts."""
        self.asked: list[str] = []
        """All statements received, in order."""

    @property
    def done(self) -> list[str]:
        return [query for query in self.asked if _STEP.match(query)]

    def answer(self, query: str) -> str | None:
        """Return an equivalent query for plain PostgreSQL, or None if the query can run unchanged."""
        answers: dict[str, list[Any]] = {
            "pg_catalog.pg_dist_partition": [
                f"('{table}'::regclass::oid::bigint, '{method}'::text)" for table, method in self.methods.items()
            ],
            "FROM pg_catalog.pg_dist_node": self.nodes,
            "run_command_on_workers": [pair for pair in self.refused.items() if f"'{pair[1]}'" in query],
            "'output_plugin_libraries'": [*self.parameters.items()],
            "pg_relation_size": ["(0)"],
        }
        if query.startswith("-- create the worker functions"):
            return "CREATE FUNCTION mesh_worker_poll() RETURNS int RETURN 1"
        if query.startswith("-- create the function for atomic commits"):
            return "CREATE FUNCTION mesh_require_two_phases() RETURNS int RETURN 1"
        if query.startswith("-- create the shard guard"):
            names = ("mesh_guard_shards", "mesh_session_identity")
            return "; ".join(f"CREATE FUNCTION {name}() RETURNS int RETURN 1" for name in names)
        if query.startswith("SELECT FROM pg_extension"):
            return "SELECT"
        for part, rows in answers.items():
            if part in query and not query.startswith("SELECT citus_"):
                return f"VALUES {', '.join(map(str, rows))}" if rows else "SELECT LIMIT 0"
        if (made := _MADE.match(query)) is None:
            return None
        if made[1] != "truncate_local":
            self.methods[made[2]] = "h" if made[1] == "create_distributed_table" else "n"
        return "SELECT"


class Session:
    """A connection to the fake Citus."""

    def __init__(self, citus: Citus, connection: Connection) -> None:
        self._citus, self._connection = citus, connection

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._connection.close()

    def transaction(self) -> AbstractContextManager[object]:
        return self._connection.transaction()

    def execute(self, given: bytes | str, *parameters: Any) -> Any:
        query = given if isinstance(given, str) else given.decode()
        self._citus.asked.append(query)
        if _STEP.match(query):
            for part in [part for part in self._citus.before if part in query]:
                self._citus.before.pop(part)()
            shown = [self._connection.execute(f"SHOW {name}".encode()).fetchone() or ("",) for name in _LIMITS]
            self._citus.limits[query] = tuple(value for (value,) in shown)
        return self._connection.execute((self._citus.answer(query) or query).encode(), *parameters)
