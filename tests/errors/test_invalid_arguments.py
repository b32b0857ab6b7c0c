"""An invalid argument raises an error that names it, sends no SQL, and leaves the unit of work or storage usable."""

import inspect
import itertools
import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from mesh_storage import Delivery, LogEntry, Mesh, MeshStorage, NodeState, UnitOfWork, backup
from tests.support import both_apis
from tests.support.both_apis import unwrapped
from tests.support.helpers import HOUR, executed, message, node, refused
from tests.support.keyed_repositories import KINDS

# Shared fixtures
unchanged = both_apis.unchanged
uow = both_apis.uow


class Refusal(NamedTuple):
    """Invalid values for one argument, and the repositories (or storage) and methods that must reject them."""

    owners: str
    methods: str
    argument: str
    values: Sequence[Any]
    field: str = ""
    """The expected `field` of the error, if it differs from the argument name."""
    words: str = ""
    """A pattern that the error message must match, if it differs from the field name."""
    beside: Mapping[str, Any] = {}
    """Additional arguments for the call."""


NAN, INFINITY, LONG = math.nan, math.inf, "x" * 256
NO_KEYS = ("", "\0", "a\0", "\ud800", LONG, b"bytes", None, 5)
NO_PREFIXES = ("\0", "a\0", "\ud800", None, 5, b"a")
# Zero is invalid because a loop that fetches zero rows at a time would never end.
NO_SIZES = (-1, 10_001, 2**63, True, 1.0, "1", None, 0)
NO_INDEXES = (2**63, -(2**63) - 1, 1.0, "1", None, True)
NO_ENTITIES = (None, "node", 5, {"name": "n"}, message(1))
NO_ENTRIES = ([(1, 1, {}), (1, 2)], [{"term": 1}])
NO_FLAGS = (None, "no", "yes", 1)
NO_NUMBERS = ("3", None, True, b"3", [], 0)
NO_SECONDS = ("3", b"3", True, [], 0, -1, -1.0, NAN, INFINITY, 1e300, 10**400)
NO_POLLS = (0, 61, NAN, "1", True, None)
NO_FUNCTIONS = ("work", 3, [])
NO_PATHS = (None, 3, b"backup", ["backup"], "\ud800", "a\0b")
NO_AGGREGATES = ([], ["messages"], ["state", 7], [["state"]])
CENTURY = timedelta(days=36_500, microseconds=1)
KEYED, LISTING, READING = " ".join(KINDS), "page stream count", {"read_only": True, "replica": True}

# Valid values for the other required arguments of a call.
RIGHT: dict[str, Any] = {
    **dict.fromkeys(("key", "name", "receiver", "candidate", "reason", "path"), "k"),
    **dict.fromkeys(("term", "index", "start", "end", "if_version", "version", "ttl", "lease", "older_than"), 1),
    **dict.fromkeys(("previous_index", "previous_term"), 0),
    **dict.fromkeys(("value", "data", "holder"), b""),
    **dict.fromkeys(("a", "b", "node_id"), f"node_{0:026}"),
    **dict.fromkeys(("work", "handle"), print),
    "mesh_id": f"mesh_{0:026}",
    "aggregates": ["state"],
    "cursor": None,
    "entries": {},
    "message": message(1),
    "messages": [message(1)],
    "deliveries": [Delivery(message(1), "b", 1, 1, datetime(2026, 1, 1, tzinfo=UTC))],
}

OF_REPOSITORIES = [
    *(
        Refusal(kind, "get find delete", "key", NO_KEYS, f"{factory._meta.model.__name__}.{key}")
        for kind, (factory, key) in KINDS.items()
    ),
    Refusal(KEYED, "page", "limit", NO_SIZES),
    Refusal(KEYED, "stream", "batch_size", NO_SIZES),
    # Meshes, nodes and routes
    Refusal("meshes", "add update", "entity", NO_ENTITIES, "Mesh"),
    Refusal("meshes", "add_many", "entities", [[each] for each in NO_ENTITIES], "Mesh"),
    Refusal("meshes", "add", "entity", [Mesh(name="m", description="\ud800")], "Mesh.description"),
    Refusal("meshes", "set_join_key", "key", ["", "\0", "\ud800", 5, b"secret"]),
    Refusal("meshes nodes", "get_by_name", "name", NO_KEYS),
    Refusal("nodes", "add update", "entity", NO_ENTITIES, "Node"),
    Refusal("nodes", "add_many", "entities", [[each] for each in NO_ENTITIES], "Node"),
    Refusal("nodes", "add", "entity", [node(created=datetime(2026, 1, 1))], "Node.created"),  # noqa: DTZ001 - naive
    Refusal("nodes", LISTING, "status", ["", "\0", 5, ["STATUS_A", None]]),
    Refusal("nodes", LISTING, "region_id", [""]),
    Refusal("nodes", LISTING, "name_contains", ["a\0", b"a"]),
    Refusal("nodes", LISTING, "order_by", ["age", 3, ["age"]]),
    Refusal("nodes", "with_state", "batch_size", NO_SIZES),
    Refusal("routes", "add update", "entity", NO_ENTITIES, "Route"),
    Refusal("routes", "add_many", "entities", [[each] for each in NO_ENTITIES], "Route"),
    Refusal("routes", "between", "a", NO_KEYS),
    Refusal("routes", "between", "b", NO_KEYS),
    Refusal("routes", "for_node", "node_id", NO_KEYS),
    # Key-value entries
    Refusal("state", LISTING, "prefix", NO_PREFIXES),
    Refusal("state", "put", "value", ["text"], "StateEntry.value"),
    Refusal("state", "put", "if_version", [-1, True]),
    Refusal("state", "delete touch", "if_version", [0]),
    Refusal("state", "put put_many touch", "ttl", [timedelta(0), "5", -HOUR, timedelta.max, CENTURY]),
    Refusal("state", "get_many", "keys", ["abc"]),
    Refusal("state", "check", "version", [0]),
    Refusal("runtime_config", "all", "prefix", NO_PREFIXES),
    Refusal("runtime_config", "put", "value", [[NAN]], "ConfigEntry.value"),
    Refusal("node_states", "merge", "patch", [None, 1, "a", [], [("a", 1)], {1: 2}, {"a": INFINITY}, {"a\0": 1}]),
    Refusal("node_states", "stale", "older_than", ["5", "1 hour", None, timedelta.max, timedelta.min]),
    Refusal("node_states", "stale", "limit", NO_SIZES),
    Refusal("node_states", "stale", "after", ["a", NodeState(node_id="a", state=None)]),
    Refusal("changes", "since", "aggregates", [*NO_AGGREGATES, "state"]),
    Refusal("changes", "since", "prefix", NO_PREFIXES),
    # Messages and deliveries
    Refusal("messages", "store", "message", [Mesh(name="m")], words="Message"),
    Refusal("messages", LISTING, "to_node", ["", LONG]),
    Refusal("messages", LISTING, "from_node", ["\0", 5]),
    Refusal("messages", LISTING, "since", [2**63, "1", True]),
    Refusal("messages", LISTING, "until", [2**63, 1.5]),
    Refusal("messages", "page deliveries", "newest_first", NO_FLAGS),
    Refusal("messages", "deliveries", "after", ["x"]),
    Refusal("messages", "dead", "after", ["WyJhIl0="]),  # This cursor belongs to a different listing.
    Refusal("messages", "deliveries", "state", ["queued"]),
    Refusal("messages", "send send_many nack", "delay", ["5 s", timedelta(seconds=-1), CENTURY]),
    Refusal("messages", "send", "expires", [0, -1, "1"]),
    Refusal("messages", "send", "key", [LONG]),
    Refusal("messages", "send", "receivers", [[], "bc", ["b", ""]]),
    Refusal("messages", "enqueue", "since", ["now"]),
    Refusal("messages", "claim", "receiver", ["", LONG, 7, ["b", ""], [f"n-{number}" for number in range(10_001)]]),
    Refusal("messages", "claim", "limit", NO_SIZES),
    Refusal("messages", "claim", "max_attempts", [0]),
    Refusal("messages", "claim extend", "lease", [timedelta(0), "30 s", CENTURY]),
    Refusal("messages", "ack", "deliveries", [[message(1)], 7], words="(?i)deliver"),
    Refusal("messages", "bury", "reason", ["", "x" * 10_001]),
    Refusal("messages", "cancel ack nack extend bury", "receiver", [""]),
    Refusal("messages", "redrive cancel delete_many", "ids", ["m-1"]),
    Refusal("messages", "purge", "before", [datetime(2026, 1, 1, tzinfo=UTC).date(), 1.5]),
    # The Raft store
    Refusal("consensus_log", "group", "name", [LONG, None], "group"),
    Refusal("consensus_log", "get find", "index", NO_INDEXES, "LogEntry.index"),
    Refusal("consensus_log", "range delete_range", "start", NO_INDEXES),
    Refusal("consensus_log", "range delete_range", "end", NO_INDEXES),
    Refusal("consensus_log", "range", "max_bytes", [-1]),
    Refusal("consensus_log", "term advance_commit compact", "index", NO_INDEXES),
    Refusal("consensus_log", "vote append_entries install_snapshot", "term", [-1, "1"]),
    Refusal("consensus_log", "vote", "candidate", NO_KEYS),
    Refusal("consensus_log", "append_entries", "previous_index", [-1]),
    Refusal("consensus_log", "append_entries", "previous_term", [1.0]),
    Refusal("consensus_log", "append_entries", "commit_index", [2**63]),
    Refusal("consensus_log", "append_entries append_many", "entries", NO_ENTRIES, words="LogEntry"),
    Refusal("consensus_log", "append_entries", "entries", [[(1, 1, {1})]], "LogEntry.entry"),
    Refusal("consensus_log", "append_many", "entries", [[LogEntry(term=1, index=2, entry={1: 2})]], "LogEntry.entry"),
    Refusal("consensus_log", "install_snapshot", "index", [0]),
    Refusal("consensus_log", "install_snapshot", "data", ["text"]),
]

OF_THE_STORAGE = [
    Refusal("storage", "begin unit_of_work run", "read_only", NO_FLAGS),
    Refusal("storage", "begin unit_of_work run", "isolation", ["chaos", 3, [], {}]),
    Refusal("storage", "begin unit_of_work run", "durability", ["none", None, []]),
    Refusal("storage", "begin unit_of_work run", "timeout", NO_SECONDS),
    Refusal("storage", "begin", "position", [1]),
    Refusal("storage", "begin", "replica", [True]),
    Refusal("storage", "begin", "replica", ["yes"], beside={"read_only": True}),
    Refusal("storage", "begin", "after", ["1/1/1"], beside={"read_only": True}),
    Refusal("storage", "begin", "max_lag", [HOUR], beside={"read_only": True}),
    Refusal("storage", "begin", "after", ["1/01/1", 1], beside=READING),
    Refusal("storage", "begin", "max_lag", [timedelta(0), "1 s"], beside=READING),
    Refusal("storage", "begin", "isolation", ["serializable"], words="serializable", beside=READING),
    Refusal("storage", "begin", "position", [True], beside=READING),
    Refusal("storage", "run", "work", [None, *NO_FUNCTIONS]),
    Refusal("storage", "run", "attempts", [*NO_NUMBERS, 2.5]),
    Refusal("storage", "run", "within", NO_SECONDS),
    Refusal("storage", "lease", "name", ["", LONG, "a\0b", 1]),
    Refusal("storage", "lease", "holder", ["text"]),
    Refusal("storage", "lease", "ttl", ["10", timedelta(seconds=0.099), CENTURY]),
    Refusal("storage", "lease", "wait", [-1, "1", NAN, INFINITY]),
    Refusal("storage", "watch mirror", "aggregates", NO_AGGREGATES),
    Refusal("storage", "watch mirror", "prefix", NO_PREFIXES),
    Refusal("storage", "watch mirror consume cached", "poll", NO_POLLS),
    Refusal("storage", "consume", "receiver", ["", LONG]),
    Refusal("storage", "consume", "batch", [0, 10_001]),
    Refusal("storage", "consume", "concurrency", [0, 10_001, 1.5, True]),
    Refusal("storage", "consume", "lease", [timedelta(seconds=0.01), "30"]),
    Refusal("storage", "consume", "max_attempts", [0]),
    Refusal("storage", "consume", "stop", [object()]),
    Refusal("storage", "cached", "redis_url", [7]),
    Refusal("storage", "cached", "max_age", [*NO_SECONDS, 86_401]),
    Refusal("storage", "maintain", "changes_older_than", [-HOUR]),
    Refusal("storage", "maintain", "messages_older_than", ["5"]),
    Refusal("storage", "backup restore", "path", NO_PATHS),
    Refusal("storage", "backup restore", "jobs", [*NO_NUMBERS, 65]),
    Refusal("storage", "backup restore", "progress", NO_FUNCTIONS),
    Refusal("storage", "backup", "verify", NO_FLAGS),
    Refusal("storage", "restore", "overwrite", NO_FLAGS),
]


def check(owner: Any, refusal: Refusal, **right: Any) -> None:
    """Check that each listed method rejects each invalid value without sending SQL."""
    for name, value in itertools.product(refusal.methods.split(), refusal.values):
        parameters = inspect.signature(getattr(unwrapped(owner), name)).parameters
        needed = {
            each: right[each]
            for each in right.keys() & parameters
            if parameters[each].default is inspect.Parameter.empty
        }
        arguments = {**needed, **refusal.beside, refusal.argument: value}
        aggregates = arguments.pop("aggregates") if name in ("watch", "mirror") else ()
        field = refusal.field or refusal.argument
        with executed() as statements, refused(field, match=refusal.words or field):
            answer = getattr(owner, name)(*aggregates, **arguments)
            if name in ("begin", "unit_of_work"):
                answer.__enter__()
            pytest.fail(f"{name} takes {value!r}")
        assert statements == []


def named(refusal: Refusal) -> str:
    return f"{refusal.owners} {refusal.methods}: {refusal.argument}"


@pytest.mark.parametrize("refusal", OF_REPOSITORIES, ids=named)
def test_repository_rejects_invalid_argument_and_names_it_in_error(uow: UnitOfWork, refusal: Refusal) -> None:
    for name in refusal.owners.split():
        check(getattr(uow, name), refusal, **RIGHT)
    if refusal.owners == "consensus_log":
        check(uow.consensus_log.group("shard-1"), refusal, **RIGHT)
    assert uow.state.put("still", b"works").value == b"works"


@pytest.mark.parametrize("refusal", OF_THE_STORAGE, ids=named)
def test_storage_rejects_invalid_argument_and_names_it_in_error(
    unchanged: MeshStorage, redis_url: str, refusal: Refusal
) -> None:
    check(unchanged, refusal, **RIGHT, redis_url=redis_url)
    assert unchanged.health().pool_in_use == 0
    assert list(Path().iterdir()) == []


def test_backup_verify_rejects_invalid_path() -> None:
    check(backup, Refusal("backup", "verify", "path", NO_PATHS))
