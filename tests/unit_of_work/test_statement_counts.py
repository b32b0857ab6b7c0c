"""After a commit, common edits through `uow.session` send no more statements than they do in a plain Session."""

import cProfile

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column, relationship, selectinload

from mesh_storage import MeshStorage
from tests.support.both_apis import opener
from tests.support.helpers import listening, run_on


class Base(DeclarativeBase):
    id = mapped_column(sa.Integer, primary_key=True, sort_order=-1)


class Reading(Base):
    __tablename__ = "readings"
    device_id = mapped_column(sa.ForeignKey("devices.id"), nullable=False)


class Device(Base):
    __tablename__ = "devices"
    rack_id = mapped_column(sa.ForeignKey("racks.id"))
    rack = relationship("Rack", back_populates="devices")
    readings = relationship(Reading, cascade="all, delete-orphan")


class Rack(Base):
    __tablename__ = "racks"
    devices = relationship(Device, back_populates="rack")


@pytest.fixture(scope="module")
def mesh_storage_url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url:
        yield url


@pytest.fixture(scope="module")
def engine(mesh_storage_url):
    made = sa.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(mesh_storage_url))
    Base.metadata.create_all(made)
    yield made
    made.dispose()


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def storage(request, mesh_storage_url, engine):  # noqa: ARG001 - the engine creates the tables
    with opener(request.param) as opens, opens(mesh_storage_url) as opened:
        yield opened


def fill(raw, devices, rack=1):
    raw.execute(f"""
        DELETE FROM readings; DELETE FROM devices; DELETE FROM racks; INSERT INTO racks VALUES (1), (2);
        INSERT INTO devices SELECT generate_series(1, {devices}), {rack};
        INSERT INTO readings SELECT id, id FROM devices
    """)


@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("is_eager", [False, True], ids=["lazy", "eager"])
@pytest.mark.parametrize("is_held", [False, True], ids=["read after the commit", "held across the commit"])
@pytest.mark.parametrize("edit", ["set", "clear", "move", "delete devices", "delete rack"])
def test_edit_sends_no_more_statements_than_a_session(storage, engine, raw, edit, is_held, is_eager, count):
    def read(session):
        racks = sa.select(Rack).order_by(Rack.id).options(selectinload(Rack.devices))
        devices = sa.select(Device).options(*[selectinload(Device.readings)] * is_eager)
        return *session.scalars(racks), session.scalars(devices).all()

    def apply(session, first, second, devices):
        if edit == "delete rack":
            session.delete(first)
        for device in devices:
            if edit == "delete devices":
                session.delete(device)
            elif edit != "delete rack":
                device.rack = None if edit == "clear" else second

    def measure(session, commit):
        fill(raw, count, "NULL" if edit == "set" else 1)
        statements = []
        with listening("before_cursor_execute", lambda *call: statements.append(call[2])):
            held = run_on(session, read) if is_held else None
            commit()
            statements.clear()
            run_on(session, lambda session: apply(session, *held or read(session)))
            commit()
        return len(statements), [sorted(raw.execute(f"TABLE {table}")) for table in Base.metadata.tables]

    with Session(engine) as session:
        limit, expected = measure(session, session.commit)
    with storage.unit_of_work() as uow:
        sent, rows = measure(uow.session, uow.commit)
    checks_for_moved_children = 0
    if edit.startswith("delete"):  # Each flush has one check. A lazy load in a loop flushes the preceding deletion.
        checks_for_moved_children = count if edit == "delete devices" and not (is_eager or is_held) else 1
        checks_for_moved_children += is_held  # The readings of all devices are reloaded with two statements.
    elif edit == "clear" and is_held and is_eager:  # The rows are locked, and two statements reload the readings.
        checks_for_moved_children = 3
    assert rows == expected
    assert 0 < sent <= limit + checks_for_moved_children


def test_leaving_an_optional_parent_does_not_make_a_collection_outdated(storage, raw):
    fill(raw, 2)
    with storage.begin() as uow:
        rack = uow.session.get(Rack, 1, options=[selectinload(Rack.devices)])
        device = uow.session.get(Device, 1)
        uow.commit()
        rack.devices.remove(device)
        uow.commit()
        raw.execute("UPDATE readings SET device_id = 2")
        run_on(uow.session, lambda _: device.readings.clear())
    assert sorted(raw.execute("TABLE readings")) == [(1, 2), (2, 2)]


def test_loop_of_deletions_makes_few_more_calls_than_in_a_session(mesh_storage_url, engine, raw):
    def count_calls(session, commit):
        for _ in range(2):  # The first round fills the caches.
            fill(raw, 10)
            with cProfile.Profile() as profile:
                for key in range(1, 11):
                    session.delete(session.get(Device, key))
                    commit()
        return sum(entry.callcount for entry in profile.getstats())

    with Session(engine) as session, MeshStorage.open(mesh_storage_url) as storage, storage.unit_of_work() as uow:
        assert count_calls(uow.session, uow.commit) < 1.8 * count_calls(session, session.commit)
