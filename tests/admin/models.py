"""The models of an admin API."""

from decimal import Decimal
from typing import Any, ClassVar

from sqlalchemy import CheckConstraint, ForeignKey, Index, Numeric, String, UniqueConstraint, func
from sqlalchemy.dialects.postgresql import INET, JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship, validates


class Admin(DeclarativeBase):
    pass


class Site(Admin):
    __tablename__ = "admin_sites"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column("site_name", String(20), unique=True)
    country: Mapped[str] = mapped_column(default="nl")
    contact: Mapped[str | None]
    racks: Mapped[int] = mapped_column(CheckConstraint("racks >= 0"), default=0)
    uplink: Mapped[str | None] = mapped_column(INET)
    options: Mapped[dict[str, Any] | None] = mapped_column(JSONB(none_as_null=True))
    version: Mapped[int] = mapped_column()

    __mapper_args__: ClassVar = {"version_id_col": version}


Index("admin_sites_by_contact", func.lower(Site.contact), unique=True)


class Gateway(Admin):
    __tablename__ = "admin_gateways"
    __table_args__ = (UniqueConstraint("site_id", "slot"),)

    id: Mapped[int] = mapped_column(primary_key=True)
    site_id: Mapped[int] = mapped_column(ForeignKey(Site.id))
    slot: Mapped[int]
    firmware: Mapped[str] = mapped_column(default="v1")
    site: Mapped[Site] = relationship()

    @validates("firmware")
    def check_firmware(self, _name, value):
        if not value.startswith(("v", "V")):
            raise ValueError("firmware must start with v")
        return value.lower()


class Meter(Admin):
    __tablename__ = "admin_meters"
    __table_args__ = (Index("admin_meters_in_use", "serial", unique=True, postgresql_where="is_active"),)

    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str] = mapped_column()
    serial: Mapped[str | None]
    is_active: Mapped[bool] = mapped_column(default=True)
    price: Mapped[Decimal | None] = mapped_column(Numeric(5, 2), CheckConstraint("price >= 0"), unique=True)

    __mapper_args__: ClassVar = {"polymorphic_on": kind, "polymorphic_identity": "meter"}


class GasMeter(Meter):
    __tablename__ = "admin_gas_meters"

    meter_id: Mapped[int] = mapped_column(ForeignKey(Meter.id, ondelete="CASCADE"), primary_key=True)
    low: Mapped[int | None] = mapped_column(CheckConstraint("low >= 0"))

    __mapper_args__: ClassVar = {"polymorphic_identity": "gas"}
