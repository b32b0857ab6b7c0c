"""The jobs that hold 2,000 objects with JSON, which the library checks for in-place edits and a Session does not.

A `_plain` function is the Session's side.
"""

from collections.abc import Callable, Iterator, Sequence

from sqlalchemy import select
from sqlalchemy.orm import Session

from benchmarks.jobs.job import Clients, Job, run_within
from benchmarks.jobs.models import NAMES, Document, Item
from benchmarks.jobs.steps import add_in_savepoints, edit, select_all
from mesh_storage import UnitOfWork

_HELD = 2000


def _find(uow: UnitOfWork) -> list[int]:
    ids = []
    for name in NAMES:
        document = uow.repository(Document).get(Document.name == name)
        assert document is not None
        ids.append(document.id)
    return ids


def _find_plain(session: Session) -> list[int]:
    ids = []
    for name in NAMES:
        document = session.scalar(select(Document).where(Document.name == name))
        assert document is not None
        ids.append(document.id)
    return ids


def _find_in_session(uow: UnitOfWork) -> list[int]:
    return _find_plain(uow.session)


def _query_json_plain(session: Session) -> list[bool]:
    return [session.scalar(select(Document.body["up"]).where(Document.id == number)) for number in range(1, 101)]


def _query_json_in_session(uow: UnitOfWork) -> list[bool]:
    return _query_json_plain(uow.session)


def _add_each(uow: UnitOfWork) -> None:
    add_in_savepoints(uow.savepoint, uow.repository(Item).add, 20)


def _add_each_plain(session: Session) -> None:
    add_in_savepoints(session.begin_nested, session.add, 20)


def _commit_edits(commit: Callable[[], object], documents: Sequence[Document]) -> None:
    for document in documents[:50]:
        edit(document)
        commit()


def _commit_each(uow: UnitOfWork, _number: int) -> None:
    _commit_edits(uow.commit, uow.repository(Document).list())


def _commit_each_plain(session: Session, _number: int) -> None:
    _commit_edits(session.commit, select_all(session, Document))


def _define_holding(
    clients: Clients, name: str, ours: Callable[[UnitOfWork], object], plain: Callable[[Session], object]
) -> Job:
    """Return a job that reads all documents first. A Session refers to them weakly, so a variable must hold them."""

    def hold(uow: UnitOfWork, _number: int) -> object:
        _held = uow.repository(Document).list()
        return ours(uow)

    def hold_plain(session: Session, _number: int) -> object:
        _held = select_all(session, Document)
        return plain(session)

    return clients.pair(f"{name}, holding {_HELD:,} JSON", hold, hold_plain, documents=_HELD)


def list_jobs(clients: Clients) -> Iterator[Job]:
    yield _define_holding(clients, "200 finds", _find, _find_plain)
    yield _define_holding(clients, "uow.session: 200 queries", _find_in_session, _find_plain)
    yield _define_holding(clients, "uow.session: 100 JSON queries", _query_json_in_session, _query_json_plain)
    yield _define_holding(clients, "20 savepoints", _add_each, _add_each_plain)
    yield Job(
        f"50 commits, holding {_HELD:,} JSON",
        run_within(clients.storage.unit_of_work, _commit_each),
        run_within(clients.sessions, _commit_each_plain),
        rows={"documents": _HELD},
    )
