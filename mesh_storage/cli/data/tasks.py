"""`mesh-storage tasks`."""

import argparse
from datetime import UTC, datetime, timedelta

from mesh_storage import ConflictError, MeshStorage, NotFoundError, StateEntry
from mesh_storage._features.kv.timing import LEASE_PREFIX, SCHEDULE_PREFIX, TaskSchedule
from mesh_storage.cli.data.display import Item, listing, warn
from mesh_storage.cli.output import Answer, Exit

_COLUMNS = {
    "TASK": "name",
    "LAST SUCCESS": "last_success",
    "LAST FAILURE": "last_failure",
    "NEXT RUN": "next_run",
    "RUNNING ON": "running_on",
    "LAST ERROR": "last_error",
}


def _to_time(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC)


def _describe(options: argparse.Namespace, entry: StateEntry, holders: dict[str, str]) -> Item:
    name = entry.key.removeprefix(SCHEDULE_PREFIX)
    try:
        schedule = TaskSchedule.decode(name, entry.value)
    except ConflictError as error:
        warn(options, str(error))
        unknown: Item = dict.fromkeys([*_COLUMNS.values(), "interval", "failures"])
        return unknown | {"name": name, "last_error": "damaged schedule"}
    return {
        "name": name,
        "interval": timedelta(seconds=schedule.interval),
        "last_success": _to_time(schedule.last_success),
        "last_failure": _to_time(schedule.last_failure),
        "next_run": _to_time(schedule.next_run),
        "running_on": holders.get(LEASE_PREFIX + name),
        "failures": schedule.failures,
        "last_error": schedule.last_error,
    }


def _list(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    holders = {lease.key: lease.value.decode(errors="replace") for lease in storage.state.stream(LEASE_PREFIX)}
    items = (_describe(options, entry, holders) for entry in storage.state.stream(SCHEDULE_PREFIX))
    return listing(options, "tasks", items, _COLUMNS)


def _delete(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    try:
        storage.state.delete(SCHEDULE_PREFIX + options.name)
    except NotFoundError:
        message = f"there is no task {options.name!r}; see `mesh-storage tasks list`"
        raise NotFoundError("Task", options.name, message=message) from None
    return Exit.OK, {"deleted": options.name}, f"deleted the schedule of task {options.name!r}"


ACTIONS = {"list": _list, "delete": _delete}
