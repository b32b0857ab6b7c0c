"""Models that declare `tenant_column`."""

import pytest
from sqlalchemy import UniqueConstraint
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

from mesh_storage import MeshStorageError, models
from tests.schema.alembic_environment import engine_of
from tests.support.schema_helpers import rows
from tests.tenants.conftest import acting_as
from tests.tenants.isolated import isolate, service_of, with_listener


class Base(DeclarativeBase):
    pass


class OfTenant:
    tenant: Mapped[str] = models.tenant_column()


class Plain(OfTenant, Base):
    __tablename__ = "plain"
    __table_args__ = (UniqueConstraint("tenant", "code"),)

    id: Mapped[int] = mapped_column(primary_key=True)
    code: Mapped[int]
    name: Mapped[str]


class Data(MappedAsDataclass, Base):
    __tablename__ = "data"

    id: Mapped[int] = mapped_column(primary_key=True)
    code: Mapped[int]
    name: Mapped[str]
    tenant: Mapped[str] = models.tenant_column()


class Keyed(Base):
    __tablename__ = "keyed"

    tenant: Mapped[str] = models.tenant_column(primary_key=True)
    id: Mapped[int] = mapped_column(primary_key=True)
    code: Mapped[int]
    name: Mapped[str]


each_model = pytest.mark.parametrize("model", [Plain, Data, Keyed])


@pytest.fixture
def storage(mesh_storage_url, open_storage):
    with service_of(mesh_storage_url) as service:
        Base.metadata.create_all(engine_of(mesh_storage_url))
        isolate(mesh_storage_url, *Base.metadata.tables)
        with with_listener(open_storage, service) as opened, acting_as("red"):
            yield opened


def build(model, number, name="first", **columns):
    return model(id=number, code=number, name=name, **columns)


@each_model
def test_written_objects_have_the_tenant(storage, model):
    repository = storage.repository(model)
    written = [repository.add(build(model, 1)), repository.put(build(model, 2))]
    written += repository.add_many([build(model, number) for number in range(3, 300)])
    written += repository.put_many([build(model, number) for number in range(300, 303)])
    with storage.begin() as uow:
        written.append(uow.repository(model).add(build(model, 400)))
    assert {entity.tenant for entity in written} == {"red"}


@each_model
def test_outside_object_without_a_tenant_replaces_the_tenants_row(storage, mesh_storage_url, model):
    repository = storage.repository(model)
    repository.add(build(model, 1))
    assert repository.put(build(model, 1, "second")).tenant == "red"
    assert [entity.name for entity in repository.put_many([build(model, 1, "third")])] == ["third"]
    key = {"tenant": "red"} if model is Keyed else {}  # Like `get`, `update` needs the whole key.
    assert repository.update(build(model, 1, "fourth", **key)).tenant == "red"
    assert rows(mesh_storage_url, f"SELECT name, tenant FROM {model.__tablename__}") == [("fourth", "red")]


@each_model
def test_object_of_another_tenant_is_not_written(storage, mesh_storage_url, model):
    repository = storage.repository(model)
    repository.add(build(model, 1))
    for write, number in ((repository.add, 2), (repository.put, 1), (repository.update, 1)):
        with pytest.raises(MeshStorageError):
            write(build(model, number, "second", tenant="blue"))
    assert rows(mesh_storage_url, f"SELECT name, tenant FROM {model.__tablename__}") == [("first", "red")]


def test_unique_key_with_the_tenant_finds_the_tenants_row(storage, mesh_storage_url):
    repository = storage.repository(Plain)
    for tenant, name in (("red", "first"), ("blue", "first"), ("red", "second")):
        with acting_as(tenant):
            repository.put(Plain(code=1, name=name), by=[Plain.tenant, Plain.code])
    assert rows(mesh_storage_url, "SELECT tenant, name FROM plain ORDER BY 1") == [("blue", "first"), ("red", "second")]
