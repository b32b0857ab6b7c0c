"""The jobs that call a method of the application's own repository. A `_plain` function is the Session's side."""

from collections.abc import Iterator, Sequence
from functools import partial

from sqlalchemy import func, select, update
from sqlalchemy.orm import Session

from benchmarks.jobs.job import Clients, Job, Side, Work, run_within
from benchmarks.jobs.models import INVOICES_PER_CUSTOMER
from benchmarks.jobs.service_models import Customer, Invoice, format_customer_id
from mesh_storage import ModelRepository, UnitOfWork


def _sum_plain(count: int, session: Session, _number: int = 0) -> Sequence[object]:
    totals = select(Customer.name, func.sum(Invoice.amount)).join(Invoice).group_by(Customer.id)
    return session.execute(totals.where(Customer.id <= format_customer_id(count)).order_by(Customer.name)).all()


def _select_debtors(count: int, session: Session) -> Sequence[Customer]:
    debtors = select(Customer).join(Invoice).where(Invoice.amount == INVOICES_PER_CUSTOMER)
    return session.scalars(debtors.where(Customer.id <= format_customer_id(count)).order_by(Customer.id)).all()


def _grant_plain(session: Session, number: int) -> None:
    customer = update(Customer).where(Customer.id == format_customer_id(number))
    session.execute(customer.values(credit=Customer.credit + 1))


class _Customers(ModelRepository[Customer]):
    def sum_invoices(self, count: int) -> Sequence[object]:
        return _sum_plain(count, self.session)

    def list_debtors(self, count: int) -> Sequence[Customer]:
        return _select_debtors(count, self.session)

    def grant(self, number: int) -> None:
        _grant_plain(self.session, number)


def _sum(count: int, customers: _Customers, _number: int) -> Sequence[object]:
    return customers.sum_invoices(count)


def _sum_in_block(uow: UnitOfWork, _number: int) -> Sequence[object]:
    return uow.repository(_Customers).sum_invoices(20)


def _join(count: int, customers: _Customers, _number: int) -> list[str]:
    return [customer.name for customer in customers.list_debtors(count)]


def _join_plain(count: int, session: Session, _number: int) -> list[str]:
    return [customer.name for customer in _select_debtors(count, session)]


def list_jobs(clients: Clients) -> Iterator[Job]:
    def pair(name: str, ours: Side, plain: Work[Session], calls: int, count: int) -> Job:
        rows = {"customers": count, "invoices": count * INVOICES_PER_CUSTOMER}
        return Job(f"own method: {name}", ours, run_within(clients.sessions.begin, plain), calls, rows)

    customers = clients.storage.repository(_Customers)
    for count, calls in ((20, 20), (500, 3)):
        yield pair(f"direct, {count} sums", partial(_sum, count, customers), partial(_sum_plain, count), calls, count)
        sides = partial(_join, count, customers), partial(_join_plain, count)
        yield pair(f"direct, join of {count} objects", *sides, calls, count)
    yield pair("direct UPDATE", customers.grant, _grant_plain, calls=20, count=20)
    yield pair("20 sums", run_within(clients.storage.begin, _sum_in_block), partial(_sum_plain, 20), calls=20, count=20)
