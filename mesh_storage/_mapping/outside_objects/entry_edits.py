"""Refuse a commit that would lose the edit of a runtime entry, which is outside the Session and its flushes."""

from collections.abc import Collection, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple, cast
from weakref import ref

from sqlalchemy.orm import NO_VALUE
from sqlalchemy.orm.attributes import instance_state

from mesh_storage._adapters.sqlalchemy import originals_of
from mesh_storage._mapping.mutation_tracking import fingerprint, fingerprint_unchecked, is_one_way, restore_value
from mesh_storage._mapping.outside_objects.snapshots import Scopes, is_undone, mark_undone
from mesh_storage.models import ConfigEntry, LogEntry, NodeState, RoutingEntry
from mesh_storage.models.entries import check_stored, refuse_edit
from mesh_storage.models.inspection import key_names

JSON_ATTRIBUTES: dict[type, str] = {ConfigEntry: "value", LogEntry: "entry", NodeState: "state", RoutingEntry: "route"}
"""The attribute that can be changed in place, by model."""

_MIN_SWEEP_THRESHOLD = 2 * 2**20
"""The estimated number of bytes that the watched entries may occupy before those that were dropped are released."""
_ENTRY_SIZE = 1000


class _Result(NamedTuple):
    """Entries of one model, and their JSON values as they were returned.

    One fingerprint for all of them costs a third as much as one for each.
    """

    entries: list[Any]
    values: list[Any]
    form: bytes
    transaction: int
    """The number of commits and rollbacks before the result, or -1 if the block has written the row since."""


class EntryEdits:
    """The assignments to the entries that one unit of work has returned, and the in-place changes of their values."""

    def __init__(self, scopes: Scopes) -> None:
        self._scopes = scopes
        self._assigned: dict[int, Any] = {}
        """The entries with an assignment that no write has followed, by their `id()`."""
        self._results: list[_Result] = []
        self._by_key: dict[tuple[type, object], dict[int, _Result]] = {}
        """Results of one entry each, by its key and its `id()`. The first write moves `_results` here."""
        self._transactions = 0
        self._size = 0
        self._sweep_threshold = _MIN_SWEEP_THRESHOLD

    def watch(self, entries: list[Any], name: str) -> None:
        """Record the JSON values of entries that are about to be returned."""
        values = [entry.__dict__[name] for entry in entries]
        self._results.append(_Result(entries, values, fingerprint(values), self._transactions))
        self._size += _estimate_size(self._results[-1])
        if self._scopes.has_savepoint:
            self._scopes.on_rollback(partial(self._discard_changes, [ref(entry) for entry in entries]))
        if self._size > self._sweep_threshold:
            self._sweep()

    def record_assignment(self, entry: object) -> None:
        """Make the commit refuse this entry, unless a write accepts the assignment first."""
        self._scopes.restore_on_rollback(instance_state(entry))  # A rollback discards the edit.
        if id(entry) not in self._assigned:
            self._assigned[id(entry)] = entry
            self._scopes.on_rollback(partial(self._assigned.pop, id(entry), None))

    def accept_keys(self, model: type, keys: Iterable[object], names: Collection[str] | None) -> None:
        """Accept the edits of these attributes, by default all, because a write decides their values."""
        written = {key for key in keys if isinstance(key, str)}
        key_name = key_names(model)[0]
        for entry in list(self._assigned.values()):
            if entry.__class__ is not model:
                continue
            key = _get_key(entry)
            is_written = isinstance(key, str) and key in written
            if is_written and (names is None or originals_of(instance_state(entry)).keys() <= {key_name, *names}):
                self._accept_assignments(entry)
        for key in written:
            self._supersede(model, key, self._find(model, key).keys())

    def accept_entry(self, entry: Any) -> None:
        """Accept the edits of an entry, because `update` stores them or raises."""
        self._accept_assignments(entry)
        self._supersede(entry.__class__, _get_key(entry), [id(entry)])

    def accept_merged(self, merged: NodeState) -> None:
        """Accept the in-place changes of earlier reads that the result of a `merge` has too."""
        stored = cast("dict[str, object]", merged.state)
        accepted = [
            number
            for number, result in self._find(NodeState, merged.node_id).items()
            if _has_changes_of(stored, restore_value(result.form), result.values[0])
        ]
        self._supersede(NodeState, merged.node_id, accepted)

    def find_doubtful_value(self, entry: Any) -> Any:
        """Return the value that an entry was read with, if a commit or a write has followed. Otherwise, `NO_VALUE`."""
        result = self._find(entry.__class__, _get_key(entry)).get(id(entry))
        if result is None or result.transaction == self._transactions:
            return NO_VALUE
        values = restore_value(result.form)
        return NO_VALUE if values is NO_VALUE else values[0]

    def count_commit(self) -> None:
        """Begin the next transaction, in which the values of all earlier results may be out of date."""
        self._transactions += 1

    def discard_in_place_changes(self) -> None:
        """After a rollback, let the commit ignore the in-place changes, and `update` refuse them.

        The caller means to discard these changes, but nothing can undo them.
        """
        results = self._take_all()
        _mark_changed_as_undone(results)
        self._transactions += 1
        for result in results:
            name = JSON_ATTRIBUTES[result.entries[0].__class__]
            values = [entry.__dict__.get(name) for entry in result.entries]
            self._results += _build_results(result.entries, values, result.form, self._transactions)

    def check(self) -> None:
        """Raise `InvalidInputError` if an edit is left."""
        for entry in self._assigned.values():
            check_stored(entry)
        self._assigned.clear()
        # One comparison covers a whole result. Only a changed one has to be split, to find the entry for the error.
        if not self._by_key and not any(_has_changed(result) for result in self._results):
            return
        self._index()
        for result in self._list_indexed():
            if not _has_changed(result):
                continue
            (entry,) = result.entries
            name = JSON_ATTRIBUTES[entry.__class__]
            state = instance_state(entry)
            if entry.__dict__.get(name) is result.values[0] and state.session is None and not is_undone(state, name):
                raise refuse_edit(entry, name, "changed in place")

    def _accept_assignments(self, entry: object) -> None:
        if self._assigned.pop(id(entry), None) is not None:
            self._scopes.on_savepoint_rollback(partial(self._assigned.update, {id(entry): entry}))

    def _discard_changes(self, references: list[ref[Any]]) -> None:
        """Let the commit ignore the in-place changes of entries that a failed savepoint has read."""
        entries = (entry for reference in references if (entry := reference()) is not None)
        results = (self._find(entry.__class__, str(_get_key(entry))).get(id(entry)) for entry in entries)
        _mark_changed_as_undone(result for result in results if result is not None)

    def _supersede(self, model: type, key: object, accepted: Collection[int]) -> None:
        """Record a write of a row, and accept the in-place changes of the entries with these `id()` values."""
        if results := self._find(model, key):
            self._scopes.on_savepoint_rollback(partial(self._put_back, (model, key), results.copy()))
            for number, result in results.items():
                form = fingerprint_unchecked(result.values, result.form) if number in accepted else result.form
                results[number] = _Result(result.entries, result.values, form, -1)

    def _put_back(self, key: tuple[type, object], results: dict[int, _Result]) -> None:
        self._index()
        self._by_key.setdefault(key, {}).update(results)

    def _find(self, model: type, key: object) -> dict[int, _Result]:
        self._index()
        return self._by_key.get((model, key), {}) if isinstance(key, str) else {}

    def _index(self) -> None:
        """Split the results into single entries, and file them under their keys."""
        for result in self._results:
            for single in _split(result):
                (entry,) = single.entries
                self._by_key.setdefault((entry.__class__, str(_get_key(entry))), {})[id(entry)] = single
        self._results.clear()

    def _list_indexed(self) -> list[_Result]:
        return [result for results in self._by_key.values() for result in results.values()]

    def _take_all(self) -> list[_Result]:
        results = [*self._list_indexed(), *self._results]
        self._by_key = {}
        self._results = []
        return results

    def _sweep(self) -> None:
        """Release the unchanged entries that the caller has dropped, so that a long loop uses constant memory."""
        released = [(_weaken(result), result.form, result.transaction) for result in self._take_all()]
        for kept, form, transaction in released:
            if isinstance(kept, _Result):
                self._results.append(kept)
            elif alive := [(entry, value) for reference, value in kept if (entry := reference()) is not None]:
                entries = [entry for entry, _ in alive]
                values = [value for _, value in alive]
                self._results += _build_results(entries, values, form, transaction)
        self._size = sum(_estimate_size(result) for result in self._results)
        self._sweep_threshold = max(_MIN_SWEEP_THRESHOLD, 2 * self._size)


def _build_results(entries: list[Any], values: list[Any], former: bytes, transaction: int) -> list[_Result]:
    """Record values that may have been edited since they had the fingerprint `former`."""
    form = fingerprint_unchecked(values, former)
    if not is_one_way(form):
        return [_Result(entries, values, form, transaction)]
    # An edit has made one of the values too large to serialize. All such values have the same fingerprint, so a common
    # one for the result would hide the later changes of the other entries.
    return [
        _Result([entry], [value], fingerprint_unchecked([value], former), transaction)
        for entry, value in zip(entries, values, strict=True)
    ]


def _estimate_size(result: _Result) -> int:
    size = len(result.entries) * _ENTRY_SIZE + len(result.form)
    if isinstance(result.entries[0], LogEntry):
        size += sum(len(entry.__dict__.get("data") or b"") for entry in result.entries)
    return size


def _has_changed(result: _Result) -> bool:
    return fingerprint_unchecked(result.values, result.form) != result.form


def _mark_changed_as_undone(results: Iterable[_Result]) -> None:
    for result in results:
        if not _has_changed(result):
            continue
        for single in _split(result):
            if _has_changed(single):
                (entry,) = single.entries
                mark_undone(instance_state(entry), JSON_ATTRIBUTES[entry.__class__])


def _weaken(result: _Result) -> _Result | list[tuple[ref[Any], Any]]:
    """Return weak references to the entries with their values, or the result itself if it has a change to report."""
    if _has_changed(result):
        return result
    return [(ref(entry), value) for entry, value in zip(result.entries, result.values, strict=True)]


def _split(result: _Result) -> list[_Result]:
    """Return a result for each entry, with the fingerprint of the value that it was read with."""
    if len(result.entries) == 1:
        return [result]
    former = restore_value(result.form) if _has_changed(result) else result.values
    if former is NO_VALUE:  # A value is nested too deeply to be restored, so each entry may be the changed one.
        former = [NO_VALUE] * len(result.entries)
    return [
        _Result([entry], [value], fingerprint([read]), result.transaction)
        for entry, value, read in zip(result.entries, result.values, former, strict=True)
    ]


def _get_key(entry: Any) -> object:
    return entry.__dict__.get(key_names(entry.__class__)[0])


def _has_changes_of(stored: Mapping[str, object], former: Any, edited: Any) -> bool:
    """Return whether a state has every top-level change that leads from the list `former` to `edited`."""
    if former is NO_VALUE or not (isinstance(former[0], dict) and isinstance(edited, dict)):
        return False
    before, after = cast("tuple[dict[str, object], dict[str, object]]", (former[0], edited))
    changed = (key for key in before.keys() | after.keys() if before.get(key, ...) != after.get(key, ...))
    return all(stored.get(key, ...) == after.get(key, ...) for key in changed)
