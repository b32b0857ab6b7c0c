"""A three-level aggregate with a many-to-many relationship, and a model with values that change in place."""

from datetime import datetime
from typing import Any

from sqlalchemy import ARRAY, Column, ForeignKey, MetaData, String, Table, Text, func
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from mesh_storage import models


class Base(DeclarativeBase):
    pass


class Site(Base):
    __tablename__ = "sites"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    name: Mapped[str] = mapped_column(String(20), default="")
    racks: Mapped[list[Rack]] = relationship(back_populates="site", cascade="all, delete-orphan", order_by="Rack.id")


RACK_TAGS = Table(
    "rack_tags",
    Base.metadata,
    Column("rack_id", ForeignKey("racks.id"), primary_key=True),
    Column("tag_id", ForeignKey("tags.id"), primary_key=True),
)


class Rack(Base):
    __tablename__ = "racks"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    name: Mapped[str] = mapped_column(default="")
    site_id: Mapped[int] = mapped_column(ForeignKey("sites.id"))
    site: Mapped[Site] = relationship(back_populates="racks")
    units: Mapped[list[Unit]] = relationship(cascade="all, delete-orphan", order_by="Unit.id")
    tags: Mapped[list[Tag]] = relationship(secondary=RACK_TAGS, order_by="Tag.id")


class Unit(Base):
    __tablename__ = "units"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    name: Mapped[str] = mapped_column(default="")
    rack_id: Mapped[int] = mapped_column(ForeignKey("racks.id"))


class Tag(Base):
    __tablename__ = "tags"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    name: Mapped[str] = mapped_column(default="")


class Report(Base):
    __tablename__ = "reports"

    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str] = mapped_column(default="")
    body: Mapped[str] = mapped_column(default="long", deferred=True)
    data: Mapped[dict[str, Any]] = mapped_column(JSONB, default=dict)
    readers: Mapped[list[str]] = mapped_column(ARRAY(Text), default=list)
    changed: Mapped[datetime | None] = mapped_column(onupdate=func.now())


class Form(Base):
    __tablename__ = "forms"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str] = mapped_column(default="")
    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012 - SQLAlchemy's convention


class Note(models.Base):
    """An application model on the library's base class, whose objects get their instance state lazily."""

    __table__ = Table("notes", MetaData(), Column("id", String, primary_key=True), Column("text", String))


SAMPLE = """
    DELETE FROM rack_tags; DELETE FROM units; DELETE FROM racks; DELETE FROM sites; DELETE FROM tags;
    INSERT INTO sites VALUES (1, ''), (2, '');
    INSERT INTO racks VALUES (1, '', 1), (2, '', 1), (3, '', 2);
    INSERT INTO units VALUES (1, '', 1), (2, '', 1), (3, '', 2), (4, '', 3);
    INSERT INTO tags VALUES (1, ''), (2, '');
    INSERT INTO rack_tags VALUES (1, 1), (3, 1), (3, 2);
"""


def create_tables(op):
    Base.metadata.create_all(op.get_bind())
    Note.__table__.create(op.get_bind())
