"""The jobs whose model or Session has one feature, such as a listener. A `_plain` function is the Session's side."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from benchmarks.jobs.job import Clients, Job, Work, run_within
from benchmarks.jobs.service_models import Contract, Customer, Note, Profile, Router, Ticket, format_customer_id
from benchmarks.jobs.steps import edit
from mesh_storage import MeshStorage, ModelRepository, UnitOfWork

_MANY = 500
_CALLS = 20


def _list_names(entities: Any) -> list[str]:
    return [entity.name for entity in entities]


def _select_first(session: Session, model: Any, limit: int = _MANY) -> Sequence[Any]:
    return session.scalars(select(model).order_by(model.id).limit(limit)).all()


def _store(session: Session, entities: Sequence[Any]) -> list[str]:
    session.add_all(entities)
    session.flush()
    return _list_names(entities)


@dataclass(frozen=True)
class ModelJobs:
    """Defines the usual jobs for one model. Each call is one transaction."""

    label: str
    clients: Clients
    model: type[Any]

    def define_get(self) -> Job:
        def ours(repository: ModelRepository[Any], number: int) -> object:
            return repository.get(self._format_key(number)).name

        def plain(session: Session, number: int) -> object:
            return session.get_one(self.model, self._format_key(number)).name

        return self.pair("get", ours, plain, calls=_CALLS, rows=_CALLS)

    def define_edit(self) -> Job:
        def ours(repository: ModelRepository[Any], number: int) -> int:
            return edit(repository.get(self._format_key(number)))

        def plain(session: Session, number: int) -> int:
            return edit(session.get(self.model, self._format_key(number)))

        return self.pair("get, edit", ours, plain, calls=_CALLS, rows=_CALLS)

    def define_add(self) -> Job:
        def ours(repository: ModelRepository[Any], _number: int) -> list[str]:
            return _list_names([repository.add(*self._build(1))])

        def plain(session: Session, _number: int) -> list[str]:
            return _store(session, self._build(1))

        return self.pair("add", ours, plain, calls=_CALLS)

    def define_page(self) -> Job:
        def ours(repository: ModelRepository[Any], _number: int) -> list[str]:
            return _list_names(repository.page(limit=_MANY))

        def plain(session: Session, _number: int) -> list[str]:
            return _list_names(_select_first(session, self.model))

        return self.pair(f"page of {_MANY}", ours, plain, calls=3, rows=2 * _MANY)

    def define_add_many(self) -> Job:
        def ours(repository: ModelRepository[Any], _number: int) -> list[str]:
            return _list_names(repository.add_many(self._build(_MANY)))

        def plain(session: Session, _number: int) -> list[str]:
            return _store(session, self._build(_MANY))

        return self.pair(f"add_many {_MANY}", ours, plain)

    def define_edit_many(self) -> Job:
        def ours(repository: ModelRepository[Any], _number: int) -> int:
            return edit(*repository.list(limit=_MANY))

        def plain(session: Session, _number: int) -> int:
            return edit(*_select_first(session, self.model))

        return self.pair(f"edit {_MANY}", ours, plain, rows=2 * _MANY)

    def pair(
        self, name: str, ours: Work[ModelRepository[Any]], plain: Work[Session], *, calls: int = 1, rows: int = 0
    ) -> Job:
        """Return a job whose first side gets the model's repository."""

        def call_repository(uow: UnitOfWork, number: int) -> object:
            return ours(uow.repository(self.model), number)

        seeded = {self.model.__tablename__: rows}
        return self.clients.pair(f"{self.label}: {name}", call_repository, plain, calls=calls, **seeded)

    def _format_key(self, number: int) -> object:
        return format_customer_id(number) if self.model is Customer else number

    def _build(self, count: int) -> list[Any]:
        others = {"email": "A@example.com", "region": 9} if self.model is Customer else {}
        return [self.model(name=f"new {number}", **others) for number in range(count)]


def _build_ticket(number: int) -> Ticket:
    return Ticket(id=number, name=f"n{number}", size=7)


def _add(storage: MeshStorage, _number: int) -> list[str]:
    return _list_names([storage.repository(Ticket).add(Ticket(name="new"))])


def _add_plain(session: Session, _number: int) -> list[str]:
    return _store(session, [Ticket(name="new")])


def _put(storage: MeshStorage, number: int) -> str:
    return storage.repository(Ticket).put(_build_ticket(number)).name


def _put_plain(session: Session, number: int) -> str:
    return session.merge(_build_ticket(number)).name


def _put_many(tickets: ModelRepository[Ticket], _number: int) -> list[str]:
    return _list_names(tickets.put_many(_build_ticket(number) for number in range(1, _MANY + 1)))


def _put_many_plain(session: Session, _number: int) -> list[str]:
    """Read the rows with one query, because `merge` would search again for each new one."""
    tickets = [_build_ticket(number) for number in range(1, _MANY + 1)]
    query = select(Ticket).where(Ticket.id.in_([ticket.id for ticket in tickets]))
    stored = {ticket.id: ticket for ticket in session.scalars(query)}
    with session.no_autoflush:
        return _store(session, [session.merge(ticket) if ticket.id in stored else ticket for ticket in tickets])


def _delete(storage: MeshStorage, number: int) -> None:
    storage.repository(Ticket).delete(number)


def _delete_plain(session: Session, number: int) -> None:
    session.delete(session.get(Ticket, number))


def _delete_each(tickets: ModelRepository[Ticket], _number: int) -> None:
    for ticket in tickets.list(limit=100):
        tickets.delete(ticket)


def _delete_each_plain(session: Session, _number: int) -> None:
    for ticket in _select_first(session, Ticket, 100):
        session.delete(ticket)
        session.flush()


def _list_listener_jobs(clients: Clients) -> Iterator[Job]:
    def pair_direct(name: str, ours: Work[MeshStorage], plain: Work[Session], rows: int) -> Job:
        sides = partial(ours, clients.storage), run_within(clients.sessions.begin, plain)
        return Job(f"listener: direct {name}", *sides, _CALLS, {"tickets": rows})

    jobs = ModelJobs("listener", clients, Ticket)
    yield jobs.define_edit()
    yield jobs.define_edit_many()
    yield pair_direct("add", _add, _add_plain, rows=0)
    yield jobs.define_add_many()
    yield pair_direct("put", _put, _put_plain, rows=_CALLS // 2)
    yield jobs.pair(f"put_many {_MANY}", _put_many, _put_many_plain, rows=_MANY // 2)
    yield pair_direct("delete", _delete, _delete_plain, rows=_CALLS)
    yield jobs.pair("delete 100, flushing each", _delete_each, _delete_each_plain, rows=100)
    yield ModelJobs("listener with SQL", clients, Contract).define_edit()


def list_jobs(clients: Clients, *, auditing: Clients, soft_deleting: Clients) -> Iterator[Job]:
    jobs = ModelJobs("typical model", clients, Customer)
    yield from (jobs.define_edit(), jobs.define_page(), jobs.define_add_many(), jobs.define_edit_many())
    yield from _list_listener_jobs(clients)
    jobs = ModelJobs("before_flush audit", auditing, Customer)
    yield from (jobs.define_edit(), jobs.define_edit_many())
    jobs = ModelJobs("soft deletion", soft_deleting, Note)
    yield from (jobs.define_get(), jobs.define_edit(), jobs.define_page(), jobs.define_edit_many())
    for jobs in (ModelJobs("inheritance", clients, Router), ModelJobs("MutableDict", clients, Profile)):
        yield from (jobs.define_edit(), jobs.define_page())
