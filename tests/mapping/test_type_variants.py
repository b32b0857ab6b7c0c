"""A key whose type has a variant for PostgreSQL is compared as that variant."""

from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.orm import DeclarativeBase, mapped_column

from tests.schema.alembic_environment import engine_of

ADDRESS = "00:00:00:00:00:01"


class MacAddress(sa.types.UserDefinedType):
    cache_ok = True

    def get_col_spec(self, **_):
        return "macaddr"


class Prefixed(sa.TypeDecorator):
    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value and f"x{value}"

    def process_result_value(self, value, _dialect):
        return value and value[1:]


class PrefixedInLowerCase(Prefixed):
    cache_ok = True

    def column_expression(self, column):
        return sa.func.lower(column, type_=self)


@pytest.mark.parametrize("length", [17, None])
@pytest.mark.parametrize("variant", [MacAddress, pg.MACADDR, Prefixed, PrefixedInLowerCase, sa.Text])
def test_key_with_a_variant_is_found(uow, url, variant, length):
    class Base(DeclarativeBase):
        pass

    class Adapter(Base):
        __tablename__ = f"keys_{uuid4().hex}"
        address = mapped_column(sa.String(length).with_variant(variant(), "postgresql"), primary_key=True)

    Base.metadata.create_all(engine_of(url))
    adapters = uow.repository(Adapter)
    adapters.add(Adapter(address=ADDRESS))
    assert [*adapters.get_many([ADDRESS])] == [ADDRESS]
    assert adapters.get(ADDRESS).address == ADDRESS
    assert adapters.count(Adapter.address.in_([ADDRESS])) == 1
