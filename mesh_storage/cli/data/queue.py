"""`mesh-storage queue`."""

from __future__ import annotations

import argparse
from base64 import b64encode
from dataclasses import asdict

from mesh_storage import MeshStorage, NotFoundError
from mesh_storage.cli.data.display import Item, all_pages, cell, counted, item_table, listing
from mesh_storage.cli.output import Answer, Exit

COUNTS = ("due", "leased", "delayed", "waiting", "dead")
BACKLOG_COLUMNS = {"RECEIVER": "receiver", **{name.upper(): name for name in COUNTS}, "OLDEST DUE": "oldest_due"}
_DEAD_COLUMNS = {
    "RECEIVER": "receiver",
    "MESSAGE": "message_id",
    "FROM": "from_node",
    "KEY": "key",
    "ATTEMPTS": "attempts",
    "DEAD SINCE": "dead_at",
    "REASON": "reason",
}
_RESULT_COLUMNS = {"RECEIVER": "receiver", "STATE": "state", "TIME": "at", "RESULT": "result", "REASON": "reason"}


def _backlog(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    backlog = storage.messages.backlog(options.receiver)
    fields = asdict(backlog)
    text = item_table([{"receiver": options.receiver or "(all)"} | fields], BACKLOG_COLUMNS)
    if backlog.held:
        text += f"\n\nOrdering keys behind a failed delivery: {cell(', '.join(backlog.held))}"
    return Exit.OK, {"receiver": options.receiver} | fields, text


def _dead(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    items = (
        {"message_id": each.message.id, "from_node": each.message.from_node}
        | {name: getattr(each, name) for name in ("receiver", "key", "attempts", "dead_at", "reason")}
        for each in all_pages(storage.messages.dead, options.receiver)
    )
    return listing(options, "dead letters", items, _DEAD_COLUMNS)


def _with_text(item: Item) -> Item:
    """Replace a binary result with its text, and add the exact bytes in base64."""
    if (result := item["result"]) is None:
        return item | {"result_base64": None}
    return item | {"result": result.decode(errors="backslashreplace"), "result_base64": b64encode(result).decode()}


def _results(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    if storage.messages.find(options.message_id) is None:
        raise NotFoundError("Message", options.message_id, message=f"there is no message {options.message_id!r}")
    items = (_with_text(asdict(each)) for each in all_pages(storage.messages.results, options.message_id))
    return listing(options, "results or unacknowledged deliveries", items, _RESULT_COLUMNS)


def _redrive(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    with storage.begin() as uow:
        receivers = {each.receiver for each in all_pages(uow.messages.dead)} if options.all else {options.receiver}
        count = sum(uow.messages.redrive(receiver) for receiver in sorted(receivers))
    return Exit.OK, {"redriven": count}, f"queued {counted(count, 'dead letter')} again"


ACTIONS = {"backlog": _backlog, "dead": _dead, "results": _results, "redrive": _redrive}
