"""Models and Sessions with the features that a production service adds. Each listener is bound to its own class."""

import enum
import uuid
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

from sqlalchemy import Connection, DateTime, Dialect, ForeignKey, Numeric, String, TypeDecorator, event, func, insert
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    ORMExecuteState,
    Session,
    mapped_column,
    validates,
    with_loader_criteria,
)

from mesh_storage import models

TENANT = "red"
_STAMP = datetime(2026, 1, 1, tzinfo=UTC)


class ServiceBase(DeclarativeBase):
    type_annotation_map = {datetime: DateTime(timezone=True), Decimal: Numeric(12, 2)}  # noqa: RUF012


class _Simple:
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    size: Mapped[int] = mapped_column(default=0)
    created_at: Mapped[datetime] = mapped_column(server_default=func.now())


class _Email(TypeDecorator[str]):
    impl = String(200)
    cache_ok = True

    def process_bind_param(self, value: str | None, dialect: Dialect) -> str | None:  # noqa: ARG002
        return value and value.lower()


class Plan(enum.Enum):
    FREE = "free"
    PAID = "paid"


class Customer(ServiceBase):
    """A typical model, with a UUID key, timestamps, an enum, a decorated type and a validator."""

    __tablename__ = "customers"
    # Otherwise, the Session would read the row again for a response.
    __mapper_args__ = {"eager_defaults": True}  # noqa: RUF012

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default=uuid.uuid7)
    name: Mapped[str] = mapped_column(String(100), index=True)
    email: Mapped[str] = mapped_column(_Email)
    plan: Mapped[Plan] = mapped_column(default=Plan.FREE)
    region: Mapped[int] = mapped_column(index=True)
    credit: Mapped[Decimal] = mapped_column(default=Decimal(0))
    created_at: Mapped[datetime] = mapped_column(server_default=func.now())
    updated_at: Mapped[datetime] = mapped_column(server_default=func.now(), onupdate=func.now())

    @validates("name")
    def _strip_name(self, _key: str, name: str) -> str:
        return name.strip()


class Invoice(ServiceBase):
    __tablename__ = "invoices"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[uuid.UUID] = mapped_column(ForeignKey("customers.id"), index=True)
    amount: Mapped[Decimal]


class Ticket(_Simple, ServiceBase):
    __tablename__ = "tickets"

    changed_at: Mapped[datetime | None]


@event.listens_for(Ticket, "before_insert")
@event.listens_for(Ticket, "before_update")
def _stamp(_mapper: object, _connection: Connection, ticket: Ticket) -> None:
    ticket.changed_at = _STAMP


@event.listens_for(Ticket, "after_delete")
def _notice_deletion(_mapper: object, _connection: Connection, _ticket: Ticket) -> None:
    pass


class Audit(_Simple, ServiceBase):
    __tablename__ = "audits"


class Contract(_Simple, ServiceBase):
    __tablename__ = "contracts"


_ADD_AUDIT = insert(ServiceBase.metadata.tables["audits"])


@event.listens_for(Contract, "after_update")
def _write_history(_mapper: object, connection: Connection, contract: Contract) -> None:
    connection.execute(_ADD_AUDIT, {"name": contract.name})


class Note(_Simple, ServiceBase):
    __tablename__ = "notes"

    deleted_at: Mapped[datetime | None]


class Asset(_Simple, ServiceBase):
    __tablename__ = "assets"
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "asset"}  # noqa: RUF012

    kind: Mapped[str]


class Router(Asset):
    __mapper_args__ = {"polymorphic_identity": "router"}  # noqa: RUF012

    ports: Mapped[int | None]


class Profile(_Simple, ServiceBase):
    __tablename__ = "profiles"

    options: Mapped[dict[str, Any]] = mapped_column(MutableDict.as_mutable(JSONB()))


class Project(_Simple, ServiceBase):
    __tablename__ = "projects"

    tenant: Mapped[str] = models.tenant_column()


class SoftDeletingSession(Session):
    pass


@event.listens_for(SoftDeletingSession, "do_orm_execute")
def _hide_deleted(state: ORMExecuteState) -> None:
    if state.is_select and not state.is_column_load and not state.is_relationship_load:
        state.statement = state.statement.options(with_loader_criteria(Note, Note.deleted_at.is_(None)))


class AuditingSession(Session):
    pass


@event.listens_for(AuditingSession, "before_flush")
def _record_changes(session: Session, _context: object, _instances: object) -> None:
    session.add_all([Audit(name=str(changed.id)) for changed in session.dirty])


def format_customer_id(number: int) -> uuid.UUID:
    """Return the id of a seeded customer."""
    return uuid.UUID(int=number)
