"""Application models for the ORM tests, in a separate `MetaData` that other tests do not use."""

from __future__ import annotations  # Many applications have this line, which turns the annotations into strings.

from datetime import datetime
from typing import Any

from sqlalchemy import Column, ForeignKey, Index, MetaData, String, Table, UniqueConstraint, func
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import Mapped, column_property, mapped_column, relationship

from mesh_storage.models import Base


class Own(Base):
    __abstract__ = True

    metadata = MetaData(naming_convention=Base.metadata.naming_convention)


class Team(Own):
    __tablename__ = "teams"

    name: Mapped[str] = mapped_column(primary_key=True)
    motto: Mapped[str | None] = mapped_column(default="none yet")
    floor: Mapped[int | None]
    labels: Mapped[dict[str, Any]] = mapped_column(JSONB, default=dict)
    parent_name: Mapped[str | None] = mapped_column(ForeignKey("teams.name"))
    parent: Mapped[Team | None] = relationship(remote_side=name, lazy="raise_on_sql")
    members: Mapped[list[Person]] = relationship(back_populates="team", order_by="Person.email.desc()")


GUESTS = Table(
    "guests",
    Own.metadata,
    Column("person_id", ForeignKey("people.id", ondelete="CASCADE"), primary_key=True),
    Column("team_name", ForeignKey("teams.name"), primary_key=True),
)


class Person(Own):
    __tablename__ = "people"
    __table_args__ = (UniqueConstraint("tenant", "email"), Index(None, "nick", "id"))

    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str] = mapped_column(default="main")
    email: Mapped[str] = mapped_column(String(40))
    badge: Mapped[str | None] = mapped_column(unique=True)
    nick: Mapped[str | None]
    age: Mapped[int | None]
    role: Mapped[str] = mapped_column(server_default="member")
    labels: Mapped[dict[str, Any]] = mapped_column(JSONB, default=dict)
    joined: Mapped[datetime] = mapped_column(server_default=func.now())
    changed: Mapped[datetime | None] = mapped_column(onupdate=func.now())
    version: Mapped[int] = mapped_column()
    team_name: Mapped[str | None] = mapped_column(ForeignKey("teams.name"))
    address: Mapped[str] = column_property(email + "@" + tenant)
    team: Mapped[Team | None] = relationship(back_populates="members")
    visits: Mapped[list[Team]] = relationship(secondary=GUESTS)

    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012 - SQLAlchemy convention


class Run(Own):
    __tablename__ = "Runs of commands"

    command: Mapped[str] = mapped_column("größe-des befehls", primary_key=True)
    number: Mapped[int] = mapped_column("limit", primary_key=True)
    status: Mapped[str] = mapped_column(server_default="100% pending")
