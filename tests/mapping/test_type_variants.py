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


def define_adapter(url, length, variant):
    class Base(DeclarativeBase):
        pass

    class Adapter(Base):
        __tablename__ = f"keys_{uuid4().hex}"
        address = mapped_column(sa.String(length).with_variant(variant, "postgresql"), primary_key=True)

    Base.metadata.create_all(engine_of(url))
    return Adapter


@pytest.mark.parametrize("length", [17, None])
@pytest.mark.parametrize("variant", [MacAddress, pg.MACADDR, Prefixed, PrefixedInLowerCase, sa.Text])
def test_key_with_a_variant_is_found(uow, url, variant, length):
    model = define_adapter(url, length, variant())
    adapters = uow.repository(model)
    adapters.add(model(address=ADDRESS))
    assert [*adapters.get_many([ADDRESS])] == [ADDRESS]
    assert adapters.get(ADDRESS).address == ADDRESS
    assert adapters.count(model.address.in_([ADDRESS])) == 1


def test_domain_variant_allows_more_values_than_a_statement_has_parameters(uow, url):
    model = define_adapter(url, 17, pg.DOMAIN(f"address_{uuid4().hex}", sa.Text()))
    adapters = uow.repository(model)
    adapters.add(model(address="7"))
    assert adapters.count(model.address.in_([*map(str, range(70_000))])) == 1


def test_citext_variant_ignores_case(mesh_storage, mesh_storage_url):
    with engine_of(mesh_storage_url).begin() as connection:
        if not connection.scalar(sa.text("SELECT 1 FROM pg_available_extensions WHERE name = 'citext'")):
            pytest.skip("the server has no citext")
        connection.execute(sa.text("CREATE EXTENSION citext"))
    model = define_adapter(mesh_storage_url, 17, pg.CITEXT())
    adapters = mesh_storage.repository(model)
    adapters.add(model(address="ab"))
    assert adapters.count(model.address.in_(["AB"])) == 1
    assert [adapter.address for adapter in adapters.get_many(["AB"]).values()] == ["ab"]


@pytest.mark.parametrize("declared", [sa.String, sa.CHAR])
@pytest.mark.parametrize("is_loaded", [True, False], ids=["loaded", "added"])
@pytest.mark.parametrize(
    ("variant", "key"),
    [(pg.UUID(), uuid4()), (pg.UUID(), str(uuid4())), (pg.UUID(), uuid4().hex), (Prefixed(), "a")],
    ids=["uuid", "uuid as text", "uuid as hex", "decorator"],
)
def test_update_keeps_an_in_place_change_of_the_session(storage, url, declared, variant, key, is_loaded):
    class Base(DeclarativeBase):
        pass

    class Device(Base):
        __tablename__ = f"devices_{uuid4().hex}"
        id = mapped_column(declared(36).with_variant(variant, "postgresql"), primary_key=True)
        name = mapped_column(sa.Text)
        config = mapped_column(pg.JSONB)

    Base.metadata.create_all(engine_of(url))
    with storage.begin() as uow:
        uow.session.add(held := Device(id=key, config={}))
        uow.session.flush()
        if is_loaded:
            uow.session.expunge(held)
            held = uow.session.get(Device, key)
        held.config["port"] = 1
        device = uow.repository(Device).get(key)
        assert device.config == {"port": 1}
        device.name = "new"
        uow.repository(Device).update(device)
    device = storage.repository(Device).get(key)
    assert (device.name, device.config) == ("new", {"port": 1})
