"""The jobs that make direct calls. A `_plain` function is the Session's side."""

from collections.abc import Iterator
from functools import partial

from sqlalchemy.orm import Session

from benchmarks.jobs.job import Clients, Job, run_within
from benchmarks.jobs.models import Account, Item, build
from benchmarks.jobs.steps import edit, flush_new, upsert
from mesh_storage import MeshStorage

_CALLS = 40


def _get(storage: MeshStorage, number: int) -> str:
    item = storage.repository(Item).get(number)
    assert item is not None
    return item.name


def _get_plain(session: Session, number: int) -> str:
    item = session.get(Item, number)
    assert item is not None
    return item.name


def _add(storage: MeshStorage, number: int) -> list[int]:
    (item,) = build(Item, 1, start=number)
    return [storage.repository(Item).add(item).id]


def _add_plain(session: Session, number: int) -> list[int]:
    return flush_new(session, build(Item, 1, start=number))


def _put(storage: MeshStorage, number: int) -> int:
    (item,) = build(Item, 1, start=number)
    return storage.repository(Item).put(item, by=[Item.name]).size


def _put_plain(session: Session, number: int) -> int:
    (stored,) = upsert(session, build(Item, 1, start=number))
    return stored.size


def _update(storage: MeshStorage, number: int) -> int:
    account = storage.repository(Account).get(number)
    assert account is not None
    edit(account)
    return storage.repository(Account).update(account).version


def _update_plain(clients: Clients, number: int) -> int:
    with clients.autocommit_sessions() as session:
        account = session.get(Account, number)
        assert account is not None
        edit(account)
    with clients.sessions.begin() as session:
        session.add(account)
    return account.version


def list_jobs(clients: Clients) -> Iterator[Job]:
    storage = clients.storage
    begin = clients.sessions.begin
    autocommit = clients.autocommit_sessions
    yield Job("direct get", partial(_get, storage), run_within(autocommit, _get_plain), _CALLS, rows={"items": 100})
    yield Job("direct add", partial(_add, storage), run_within(begin, _add_plain), _CALLS)
    yield Job("direct put", partial(_put, storage), run_within(begin, _put_plain), _CALLS, rows={"items": 20})
    yield Job(
        "direct get, update versioned",
        partial(_update, storage),
        partial(_update_plain, clients),
        _CALLS,
        rows={"accounts": 100},
    )
