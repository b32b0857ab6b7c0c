"""The interface between a repository method and automatic batching, and the batched reads of every repository.

Each feature batches its own writes, in `queue/batching.py` and `kv/batching.py`. The queues that collect the calls
are in `aio/_direct/`. In the result of a batched `get` or `find`, an empty row stands for a key that does not exist.

A batch handles only the common case. Any call that a batch cannot complete runs separately, through the repository
method itself. Errors and rare cases therefore have only one implementation.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import cached_property, partial
from typing import Any, NamedTuple, Protocol
from uuid import UUID

from mesh_storage._features.citus import worker_calls
from mesh_storage._features.citus.shard_map import Shard, ShardMap
from mesh_storage._mapping.allowlist import READS, allowlist_of
from mesh_storage._mapping.lookups import BatchLookup, match_unique
from mesh_storage._mapping.model_info import ModelInfo
from mesh_storage._mapping.session.session_class import SessionFactory
from mesh_storage._mapping.table_sql import TableStatements
from mesh_storage._postgres.channels import NO_CHANNELS, Channels
from mesh_storage._postgres.statement import IDENTITIES, Parameters, Row, Statement, Step, index_by_key
from mesh_storage.errors import InvalidInputError, NotFoundError

MAX_VALUE_SIZE = 2**16
"""The size of the largest value that is written in a batch, in bytes or, for JSON, in characters."""


class BatchStatement(NamedTuple):
    """One statement for several calls."""

    statement: Statement
    parameters: Parameters
    split: Callable[[list[Row]], Sequence[Row | None]]
    """Returns one row per call, given the statement's rows. None means that the call must run separately."""
    needs_transaction: bool = False
    """Whether `split` may raise an error that must roll back the statement."""
    follow_up: Callable[[list[Row]], Iterable[Step]] = lambda _: ()
    """Returns any further statements for the same transaction, given the statement's rows."""
    delivery_numbers: int = 0
    """How many values of the coordinator's delivery sequence a worker needs as its parameter `numbers`."""
    list_unblocked: Callable[[list[Row]], Iterable[str]] = lambda _: ()
    """Returns the receivers whose next deliveries `follow_up` may unblock, given the statement's rows."""

    def on_worker(self, call: Statement, names: str) -> BatchStatement:
        """Return the batch as a call of a worker function. The parameter `names` holds the receivers or the nodes."""
        return BatchStatement(call, {**self.parameters, "anchor": self.parameters[names][0], "numbers": []}, self.split)


class Operation(Protocol):
    """A statement that can execute several calls. Each call is described by an *item*, which holds its arguments."""

    name: str
    """The name for telemetry, such as `state.put`."""
    writes: bool
    """Whether the operation writes. The items of a write batch have distinct ordering keys."""
    is_sharded: bool
    """Whether a distributed database batches the calls by worker, with `find_shard` and `convert_for_worker`."""
    sharded_by: str = "key"
    """The parameter of the statement that holds the receivers or the nodes."""
    waits_for_rows: bool = True
    """Whether a write may wait for a row lock."""
    weight: int = 1
    """A factor for the maximum batch size. A saturated process sends about equally many batches of each operation, so
    the weight determines the operation's share."""
    drains_queue: bool = False
    """Whether the calls finish work that has been accepted already, so that rejecting them would add to an overload."""
    channels: Channels = NO_CHANNELS
    """The channels that announce a batch that was written directly to a Citus worker, besides those of receivers."""

    def batch(self, items: list[Any]) -> BatchStatement | None:
        """Return the statement for the items, or None if every call must run separately."""
        ...

    def result(self, item: Any, row: Row) -> Any:
        """Return the result of one call. This method runs in the caller's thread or task."""
        ...

    def list_receivers(self, items: list[Any]) -> list[str]:  # noqa: ARG002
        """Return the receivers for which these calls make a delivery due."""
        return []

    def find_shard(self, item: Any, shard_map: ShardMap) -> Shard | None:  # noqa: ARG002
        """Return the shard of a call, or None if the call must run separately in a distributed database."""
        return None

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        """Return the equivalent of a batch whose rows are all on one Citus worker."""
        return batch

    def convert_for_shard(self, batch: BatchStatement) -> BatchStatement:
        """Return the equivalent of a batch whose rows are all in one shard, apart from the names of the tables."""
        return batch


type Binding = tuple[Operation, Hashable, Any] | None
"""The operation, the ordering key and the item of a call, or None if the call bypasses the batching mechanism.

Calls with equal ordering keys apply in order. The ordering key is None for a read. The item is None if the call must
keep its order but cannot be batched.
"""
type Bind = Callable[..., Binding]
"""A function that takes the arguments of a repository method. If the function raises an error, the call runs
separately, so that the repository method can reject the arguments."""


def encode_valid(items: list[Any], encode: Callable[[list[Any]], Iterable[Row | None]]) -> list[Row | None]:
    """Return the encoded form of each item, or None for an invalid item. Valid items are encoded in bulk."""
    try:
        return [*encode(items)]
    except InvalidInputError:
        return [None] if len(items) == 1 else [encode_valid([item], encode)[0] for item in items]


def sorted_columns(names: Sequence[str], rows: list[Row]) -> dict[str, list[Any]]:
    """Return rows as array parameters, sorted by their first value, so that concurrent batches cannot deadlock.

    A column that contains only None becomes an empty array, which `unnest` pads with NULLs.
    """
    columns = zip(*sorted(rows), strict=True)  # The first values are distinct, so no other values are compared.
    return {
        name: [] if column[0] is None and column.count(None) == len(column) else [*column]
        for name, column in zip(names, columns, strict=False)
    }


class _EntryRead(Operation):
    """A read from a runtime table. An item is the key, the validated key, and whether the entry must exist."""

    writes = False

    def __init__(self, repository: str, table: TableStatements[Any]) -> None:
        self.is_sharded = repository == "node_states"  # Even a single read of a message queries every shard.
        self.name = f"{repository}.get"
        self._table = table

    def bind(self, is_required: bool, /, key: object) -> Binding:  # noqa: FBT001 - set by `partial`
        return self, None, (key, self._table.check_key.one(key), is_required)

    def batch(self, items: list[tuple[str, str, bool]]) -> BatchStatement:
        keys = [checked for _, checked, _ in items]

        def split(rows: list[Row]) -> list[Row]:
            by_key = index_by_key(rows)
            return [by_key.get(key, ()) for key in keys]

        return BatchStatement(self._table.select_many, {"key": [*{*keys}]}, split)

    def result(self, item: tuple[str, str, bool], row: Row) -> Any:
        if row:
            return self._table.load.one(row)
        key, _, is_required = item
        if is_required:
            raise NotFoundError(self._table.name, key)
        return None

    def find_shard(self, item: tuple[str, str, bool], shard_map: ShardMap) -> Shard:
        _, checked, _ = item
        return shard_map.nodes.find(checked)

    def convert_for_worker(self, batch: BatchStatement) -> BatchStatement:
        return batch._replace(statement=worker_calls.GET_STATES)


class _ModelRead(Operation):
    """A read of a mapped class by its primary key, or by the attribute `unique`.

    An item is the key or the criteria as given, the encoded key, and whether the object must exist.
    """

    writes = is_sharded = False
    weight = 16  # Every request looks up a token, so a smaller share would starve the calls that follow it.

    def __init__(self, repository: str, model: ModelInfo[Any], unique: str | None) -> None:
        self.name = f"{repository}.get"
        self._model = model
        self._unique = unique

    @cached_property
    def _lookup(self) -> BatchLookup:
        return BatchLookup(self._model, self._unique)

    def batch(self, items: list[tuple[Row, Row, bool]]) -> BatchStatement:
        lookup = self._lookup
        return BatchStatement(*lookup.bind([encoded for _, encoded, _ in items]), partial(lookup.split, len(items)))

    def result(self, item: tuple[Row, Row, bool], row: Row) -> Any:
        if row:
            return self._model.one(row)
        given, _, is_required = item
        if is_required:
            raise self._model.not_found(given) if self._unique is None else self._model.no_match(given)
        return None


class _ModelBinder:
    """Chooses the operation for each read of a mapped class."""

    def __init__(self, repository: str, model: ModelInfo[Any], sessions: SessionFactory) -> None:
        self._model = model
        self._sessions = sessions
        self._by_key = _ModelRead(repository, model, None)
        self._by_attribute = {name: _ModelRead(repository, model, name) for name in model.columns}

    def bind(self, is_required: bool, /, key: Any, *more: Any) -> Binding:  # noqa: FBT001 - set by `partial`
        model = self._model
        allowlist = allowlist_of(model)
        needs_session = any(allowlist.by_call[READS]) and allowlist.blocks(READS, model.mapper)
        if needs_session or any(self._sessions.by_call[READS]) or not model.is_current:
            return None
        if not more and (match := match_unique(model, key)):
            column, sent = match
            if not isinstance(sent, int) and len(sent) > MAX_VALUE_SIZE:
                return None
            return self._by_attribute[column.attribute], None, ((key,), (sent,), is_required)
        whole = model.whole_key(key, more)
        for part in whole:
            if not isinstance(part, (str, int, UUID)):
                return None
        parameters = model.key(whole)
        if parameters.pop(IDENTITIES, None) is None:  # A column is not a plain string, integer or UUID.
            return None
        return self._by_key, None, (whole, (*parameters.values(),), is_required)


def _get_and_find(read: _EntryRead | _ModelBinder) -> dict[str, Bind]:
    return {name: partial(read.bind, name == "get") for name in ("get", "find")}


def entry_reads(repository: str, table: TableStatements[Any]) -> dict[str, Bind]:
    """Return the batched `get` and `find` of a runtime table."""
    return _get_and_find(_EntryRead(repository, table))


def model_reads(repository: str, model: ModelInfo[Any], sessions: SessionFactory) -> dict[str, Bind]:
    """Return the batched `get` and `find` of a mapped class."""
    return _get_and_find(_ModelBinder(repository, model, sessions))
