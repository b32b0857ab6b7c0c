"""`mesh-storage queue`."""

from __future__ import annotations

import argparse
from base64 import b64encode
from dataclasses import asdict

from mesh_storage import MeshStorage, Node, NotFoundError
from mesh_storage.cli.data.display import Item, all_pages, cell, counted, item_table, listing, warn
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


def _point_out_ids(options: argparse.Namespace, storage: MeshStorage, *states: str) -> None:
    """If the receiver is a node's name, report the deliveries in these states that are addressed to the node's id."""
    for node in storage.nodes.list(Node.name == options.receiver, load=[Node.mesh]) if options.receiver else ():
        backlog = storage.messages.backlog(node.id)
        if count := sum(getattr(backlog, state) for state in states):
            place = "" if node.mesh is None else f" in mesh {node.mesh.name!r}"
            warn(
                options,
                f"node {node.name!r}{place} has {counted(count, 'message')} addressed to its id; "
                f"use `mesh-storage queue {options.action} {node.id}`",
            )


def _backlog(options: argparse.Namespace, storage: MeshStorage) -> Answer:
    backlog = storage.messages.backlog(options.receiver)
    _point_out_ids(options, storage, *COUNTS)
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
    answer = listing(options, "dead letters", items, _DEAD_COLUMNS)
    _point_out_ids(options, storage, "dead")
    return answer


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
    _point_out_ids(options, storage, "dead")
    text = f"queued {counted(count, 'dead letter')} again"
    if not count and not options.all:
        text = f"receiver {options.receiver!r} has no dead letters; see `mesh-storage queue dead` for the receivers"
    return Exit.OK, {"redriven": count}, text


ACTIONS = {"backlog": _backlog, "dead": _dead, "results": _results, "redrive": _redrive}
