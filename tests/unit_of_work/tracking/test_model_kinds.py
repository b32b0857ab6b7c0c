"""Models with `Mutable` values, inheritance or optional columns work as they do with a plain Session."""

import pickle
import typing
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from mesh_storage import Node, Route
from mesh_storage._mapping.session import tracker
from tests.support.app_migrations import migrate
from tests.support.processes import eventually
from tests.unit_of_work.tracking.models import Rack, Report


class Base(DeclarativeBase):
    pass


class Device(Base):
    __tablename__ = "devices"
    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str]
    options: Mapped[dict] = mapped_column(MutableDict.as_mutable(JSONB()), default=dict)
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "device"}  # noqa: RUF012


class Camera(Device):
    __tablename__ = "cameras"
    id: Mapped[int] = mapped_column(sa.ForeignKey(Device.id), primary_key=True)
    pixels: Mapped[int]
    lenses: Mapped[list[Lens]] = relationship(cascade="all")
    __mapper_args__ = {"polymorphic_identity": "camera"}  # noqa: RUF012


class Lens(Base):
    __tablename__ = "lenses"
    id: Mapped[int] = mapped_column(primary_key=True)
    camera_id: Mapped[int | None] = mapped_column(sa.ForeignKey("cameras.id", ondelete="SET NULL"))
    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


@pytest.fixture
def devices(storage, url, raw):
    migrate(url, lambda op: Base.metadata.create_all(op.get_bind()))
    raw.execute("DELETE FROM lenses; DELETE FROM cameras; DELETE FROM devices")
    return storage.repository(Device)


def test_object_that_was_read_through_its_base_class_can_be_pickled(storage, devices):
    devices.add(Camera(id=1, pixels=8))
    with storage.begin() as uow:
        camera = uow.repository(Device).get(1)
    assert pickle.loads(pickle.dumps(camera)).pixels == 8  # noqa: S301


@pytest.mark.usefixtures("devices")
@pytest.mark.parametrize("call", ["delete", "delete_many"])
def test_delete_after_a_commit_can_skip_the_cascade(storage, call):
    with storage.begin() as uow:
        camera = uow.repository(Camera).add(Camera(id=1, pixels=8, lenses=[Lens()]))
        uow.commit()
        if call == "delete":
            uow.repository(Camera).delete(camera, cascade=False)
        else:
            uow.repository(Camera).delete_many(Camera.pixels == 8)
    assert [lens.camera_id for lens in storage.repository(Lens).list()] == [None]


@pytest.mark.usefixtures("devices")
def test_cascading_delete_checks_no_version_of_a_child(storage, raw):
    storage.repository(Camera).add(Camera(id=1, pixels=8, lenses=[Lens()]))
    with storage.begin() as uow:
        camera = uow.repository(Camera).get(1, load=[Camera.lenses])
        raw.execute("UPDATE lenses SET version = version + 1")
        uow.repository(Camera).delete(camera, cascade=True)
    assert storage.repository(Lens).count() == 0


def test_flush_skips_flat_mutable_values_but_stores_nested_changes(storage, devices, monkeypatch):
    devices.add_many(Device(id=key, options={"flat": 1}) for key in range(20))
    with storage.begin() as uow:
        first, second, *_ = uow.repository(Device).list()
        with monkeypatch.context() as patch:
            patch.setattr(tracker, "differs", lambda *_: pytest.fail("a flat value was compared"))
            uow.session.flush()
        first.options["nested"] = []
        uow.session.flush()
        first.options["nested"].append(1)
        second.options |= {"merged": 2}
    assert [device.options for device in devices.list(limit=2)] == [
        {"flat": 1, "nested": [1]},
        {"flat": 1, "merged": 2},
    ]


def test_in_place_change_is_stored_after_merge_without_load(storage):
    report = storage.repository(Report).add(Report(data={"a": 1}))
    with storage.begin() as uow:
        uow.session.merge(report, load=False).data["b"] = 2
    assert storage.repository(Report).get(report.id).data == {"a": 1, "b": 2}


@pytest.mark.parametrize("table", ["racks", "nodes"])
def test_put_many_with_different_attributes_locks_in_key_order(storage, url, raw, table):
    if table == "racks":
        objects = [Rack(id=2, site_id=2), Rack(id=1, site_id=1, name="changed")]
    else:
        first, second = sorted(
            storage.nodes.add_many(Node(name=name, ip_address="::1") for name in "ab"), key=lambda node: node.id
        )
        objects = [
            Node(id=second.id, name="c", ip_address="::1"),
            Node(id=first.id, name="d", ip_address="::1", port=1),
        ]
    lock = f"SELECT FROM {table} WHERE {'id' if table == 'racks' else 'node_id'} = %s FOR UPDATE NOWAIT"
    with ThreadPoolExecutor(1) as threads, psycopg.connect(url) as holder:
        holder.execute(lock, [objects[1].id])
        putting = threads.submit(storage.repository(type(objects[0])).put_many, objects)
        blocked = f"SELECT FROM pg_stat_activity WHERE {holder.info.backend_pid} = ANY(pg_blocking_pids(pid))"
        assert eventually(lambda: putting.done() or bool(raw.execute(blocked).fetchall()))
        holder.execute(lock, [objects[0].id])
    assert len(putting.result()) == 2


def test_decimal_columns_are_annotated_with_mapped():
    assert typing.get_origin(typing.get_type_hints(Route)["latency_ms"]) is Mapped


def test_lookup_keeps_its_index_after_the_reset_of_a_session(storage, node, raw):
    def count_scans():
        scans = sa.text("SELECT pg_stat_get_xact_numscans('nodes'::regclass)")
        with storage.begin() as uow:
            before = uow.session.scalar(scans)
            for _ in range(10):
                uow.nodes.get(node.id)
            return uow.session.scalar(scans) - before

    raw.execute("ANALYZE nodes")
    count_scans()
    with storage.begin() as uow:
        uow.session.execute(sa.text("SET LOCAL work_mem = '8MB'"))
    assert count_scans() == 0
