"""Choose the cheapest safe kind of transaction for a direct call to a repository method.

A method that is not listed here runs between BEGIN and COMMIT, which is always correct.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Any

from mesh_storage.errors import InvalidInputError


class CallMode(Enum):
    """How a direct call uses its connection."""

    READ = auto()
    """The method only reads, so it needs no transaction and may run on a replica."""
    AUTOCOMMIT = auto()
    """The method may send its write without BEGIN and COMMIT, which saves a round trip."""
    TRANSACTION = auto()
    """The method writes more than once, or checks the result of its write and may then have to roll back."""


_READS = frozenset({
    "admits", "all", "backlog", "between", "count", "cursor", "dead", "deliveries", "exists", "find", "first",
    "first_index", "for_node", "get", "get_by_name", "get_many", "groups", "hard_state", "last_index", "last_term",
    "list", "page", "range", "results", "since", "snapshot", "stale", "stream", "term", "value", "verify", "with_state",
})  # fmt: skip
# Each of these methods raises an error only before its write, or after a write that changed no row. On a path that
# needs several writes, the method calls `require_transaction` before the first write. The exception is `claim`, which
# may commit leases and then remove expired deliveries; a failure in that second step reports an unknown outcome.
_SINGLE_WRITES = frozenset({"append", "append_many", "claim", "enqueue", "mark_lost", "merge", "redrive", "store"})
_SINGLE_WRITES_BY_REPOSITORY = {
    **dict.fromkeys(
        ("state", "runtime_config", "node_states", "routing_table"),
        frozenset({"delete", "delete_prefix", "put", "put_many", "touch"}),
    ),
    **dict.fromkeys(
        ("meshes", "nodes", "routes", "model"),
        frozenset({"add", "delete", "delete_many", "set_join_key", "update", "update_many"}),
    ),
}
_SETTLING = frozenset({"ack", "bury", "extend", "nack"})


def call_mode(repository: str, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> CallMode:
    """Return the mode of one call. `repository` is an attribute name such as `state`, or `model`.

    Raises:
        InvalidInputError: The call takes a lock, and a direct call cannot keep a lock after it returns.
    """
    if method == "check" or kwargs.get("for_update", False) is not False:
        field = "check" if method == "check" else "for_update"
        raise InvalidInputError(
            f"{field} locks rows until the transaction ends, so it has no effect in a direct call; use it in a unit "
            "of work from storage.begin()",
            field=field,
        )
    if method in _READS:
        return CallMode.READ
    if method in _SINGLE_WRITES or method in _SINGLE_WRITES_BY_REPOSITORY.get(repository, ()):
        return CallMode.AUTOCOMMIT
    if method == "send" and kwargs.get("key") is None:
        return CallMode.AUTOCOMMIT  # With an ordering key, `send` checks the key of the delivery that it has written.
    if method in _SETTLING and _is_single(args[0] if args else kwargs.get("deliveries")):
        return CallMode.AUTOCOMMIT  # With several deliveries, one lost lease must roll back the other deliveries.
    return CallMode.TRANSACTION


def _is_single(deliveries: Any) -> bool:
    return (
        isinstance(deliveries, str)
        or hasattr(deliveries, "receipt")
        or (
            isinstance(deliveries, (list, tuple)) and len(deliveries) == 1  # pyright: ignore[reportUnknownArgumentType]
        )
    )
