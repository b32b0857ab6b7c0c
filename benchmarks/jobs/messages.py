"""The jobs that make direct calls for messages and their results. A `_plain` function is the Session's side."""

from collections import Counter
from collections.abc import Iterator
from functools import partial

from pydantic import BaseModel
from sqlalchemy import func, select
from sqlalchemy.orm import Session

from benchmarks.jobs.job import Clients, Job, Work, run_within
from benchmarks.jobs.models import BROADCAST, COMMANDS
from mesh_storage import MeshStorage, Message
from mesh_storage.models.tables import DELIVERIES, OUTCOMES


class _Command(BaseModel):
    action: str
    delay: int


_REBOOT = _Command(action="reboot", delay=5)


def _read_history(limit: int, storage: MeshStorage, _number: int) -> list[str]:
    return [result.message_id for result in storage.messages.history("gw", limit=limit)]


def _read_history_plain(limit: int, session: Session, _number: int) -> list[str]:
    # A result is visible only together with its message.
    results = select(OUTCOMES).join(Message, Message.id == OUTCOMES.c.message_id)
    results = results.where(OUTCOMES.c.receiver.collate("C") == "gw").order_by(OUTCOMES.c.settled_at.desc())
    return [row.message_id for row in session.execute(results.limit(limit))]


def _count_results(message_id: str, storage: MeshStorage, _number: int) -> object:
    return storage.messages.wait_for_results(message_id, timeout=5)


def _count_results_plain(message_id: str, session: Session, _number: int) -> object:
    settled, pending = (
        select(table.c.state).where(table.c.message_id == message_id) for table in (OUTCOMES, DELIVERIES)
    )
    states = settled.union_all(pending).subquery()
    counts = session.execute(select(states.c.state, func.count()).group_by(states.c.state))
    return Counter(dict(counts.all()))


def _store(storage: MeshStorage, _number: int) -> None:
    storage.messages.store(Message(from_node="api", to_node="gw", json=_REBOOT))


def _store_plain(session: Session, _number: int) -> None:
    session.add(Message(from_node="api", to_node="gw", content=_REBOOT.model_dump_json().encode()))


def _parse(storage: MeshStorage, _number: int) -> list[_Command]:
    return [message.json(_Command) for message in storage.messages.page(to_node="gw", limit=COMMANDS)]


def _parse_plain(session: Session, _number: int) -> list[_Command]:
    query = select(Message).where(Message.to_node == "gw").order_by(Message.timestamp, Message.id).limit(COMMANDS)
    return [_Command.model_validate_json(message.content) for message in session.scalars(query)]


def list_jobs(clients: Clients) -> Iterator[Job]:
    def pair_reads(name: str, ours: Work[MeshStorage], plain: Work[Session], calls: int, broadcast: int = 0) -> Job:
        sides = partial(ours, clients.storage), run_within(clients.autocommit_sessions, plain)
        rows = {"mesh_messages": COMMANDS + 1, "mesh_outcomes": COMMANDS + broadcast}
        return Job(f"messages: {name}", *sides, calls, rows)

    for limit, calls in ((20, 20), (COMMANDS, 3)):
        yield pair_reads(
            f"history of {limit}", partial(_read_history, limit), partial(_read_history_plain, limit), calls
        )
    for message_id, count in (("m1", 1), (BROADCAST, 10_000)):
        sides = partial(_count_results, message_id), partial(_count_results_plain, message_id)
        yield pair_reads(f"wait_for_results, {count:,} done", *sides, calls=10, broadcast=count)
    store_plain = run_within(clients.sessions.begin, _store_plain)
    yield Job("messages: store a pydantic model", partial(_store, clients.storage), store_plain, calls=20)
    yield pair_reads(f"parse {COMMANDS} pydantic models", _parse, _parse_plain, calls=2)
