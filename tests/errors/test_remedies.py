"""The errors that a new user meets name a remedy, and that remedy works."""

from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship
from sqlalchemy.orm.attributes import flag_modified

from mesh_storage import AlreadyExistsError, ConflictError, MeshStorageError, Node
from mesh_storage.testing import RouteFactory


class Base(DeclarativeBase):
    pass


class Slot(Base):
    __tablename__ = "slots"
    id: Mapped[int] = mapped_column(primary_key=True)
    rack_id: Mapped[int] = mapped_column(sa.ForeignKey("racks.id"))


class Rack(Base):
    __tablename__ = "racks"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(default="r1")
    version: Mapped[int] = mapped_column()
    slots: Mapped[list[Slot]] = relationship()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


@pytest.fixture
def racks(mesh_storage):
    with mesh_storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
    repository = mesh_storage.repository(Rack)
    repository.add(Rack(id=1))
    return repository


def test_flag_modified_makes_a_change_of_children_conflict(racks):
    first, second = (racks.get(1, load=[Rack.slots]) for _ in range(2))
    for rack in (first, second):
        rack.slots.append(Slot())
        flag_modified(rack, "name")
    racks.update(first)
    with pytest.raises(ConflictError):
        racks.update(second)


def test_assigning_the_current_version_overwrites_a_later_change_of_a_node(mesh_storage):
    nodes = mesh_storage.nodes
    outdated = nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    for port in (1, 2):  # The next version would look like `row_version += 1`.
        nodes.update_many(Node.id == outdated.id, values={"port": port})
    outdated.port = 3
    outdated.row_version = nodes.get(outdated.id).row_version
    nodes.update(outdated)
    assert nodes.get(outdated.id).port == 3


def test_error_after_a_caught_failure_shows_the_savepoint(mesh_storage):
    with pytest.raises(MeshStorageError, match=r"with uow\.savepoint\(\)"), mesh_storage.begin() as uow:
        for _ in range(2):
            with suppress(AlreadyExistsError):
                uow.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))


def test_factory_that_gets_a_storage_names_the_remedy(mesh_storage):
    with pytest.raises(AttributeError, match=r"begin\(\)"):
        RouteFactory.create(uow=mesh_storage)
