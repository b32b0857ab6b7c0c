"""Check the issued tickets and the servers' logs for violations of Raft's guarantees."""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from mesh_storage import MeshStorage


class Ticket(NamedTuple):
    """A ticket number, with the times of its request and its response on a shared clock."""

    asked_at: float
    got_at: float
    number: int


def wrong_tickets(tickets: Iterable[Ticket]) -> list[str]:
    """Describe ticket numbers that are missing, duplicated, or inconsistent with the order of the requests."""
    found: list[str] = []
    latest_asked_at = 0.0
    for expected, ticket in enumerate(sorted(tickets, key=lambda ticket: ticket.number), 1):
        if ticket.number != expected:
            return [*found, f"number {expected} is missing, or the one before it was given twice"]
        latest_asked_at = max(latest_asked_at, ticket.asked_at)
        if ticket.got_at < latest_asked_at:
            found.append(f"number {ticket.number} was issued before a lower number was requested")
    return found


def wrong_logs(folders: Iterable[Path]) -> list[str]:
    """Describe corruption in the logs stored in `folders`, and any committed entries on which the logs disagree."""
    found: list[str] = []
    committed: dict[int, tuple[int, object]] = {}
    for folder in folders:
        with MeshStorage.open(f"embedded:{folder}") as storage, storage.unit_of_work(read_only=True) as uow:
            log = uow.consensus_log
            found += [f"{folder.name}: {problem}" for problem in log.verify()]
            for entry in log.range(1, log.hard_state().commit_index):
                here = (entry.term, entry.entry)
                if committed.setdefault(entry.index, here) != here:
                    found.append(
                        f"{folder.name}: committed entry {entry.index} differs from the entry on another server"
                    )
    return found
