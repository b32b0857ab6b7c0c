"""A default that stores a local time as if it were UTC causes one warning. Correct defaults cause none."""

import asyncio
import time
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, mapped_column, relationship

from mesh_storage.aio import AsyncMeshStorage
from tests.support.helpers import logged

pytestmark = pytest.mark.skipif(not hasattr(time, "tzset"), reason="Windows cannot change the time zone of a process")

WITH_ZONE = sa.DateTime(timezone=True)


class LocalAsUtc(sa.TypeDecorator):
    impl = WITH_ZONE
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value and value.astimezone(UTC)


@pytest.fixture
def set_zone():
    with pytest.MonkeyPatch.context() as patch:

        def set_zone(name):
            patch.setenv("TZ", name)
            time.tzset()

        yield set_zone
    time.tzset()


@pytest.fixture
def storage(mesh_storage):
    return mesh_storage


@pytest.fixture
def define_event(storage):
    def define(kind=WITH_ZONE, **options):
        class Base(DeclarativeBase):
            pass

        class Event(Base):
            __tablename__ = "timed_events"
            id = mapped_column(sa.Integer, primary_key=True)
            at = mapped_column(kind, **options)

        with storage.begin() as uow:
            Base.metadata.create_all(uow.session.connection())
        return Event

    return define


@pytest.mark.parametrize("tracks", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        {"default": datetime.now},
        {"default": datetime.today},
        {"onupdate": datetime.now},
        {"default": datetime.now, "kind": sa.DateTime().with_variant(WITH_ZONE, "postgresql")},
    ],
)
def test_local_default_causes_one_warning_per_column(storage, define_event, set_zone, caplog, options, tracks):
    set_zone("JST-9")
    event_class = define_event(**options)
    for model in (event_class, event_class, type("Alarm", (event_class,), {})):
        with storage.begin(track_changes=tracks) as uow:
            uow.repository(model).add(model())
    assert len(logged(caplog, "naive_default")) == 1
    assert "Event.at" in caplog.text


@pytest.mark.parametrize("path", ["session", "cascade"])
def test_local_default_is_reported_without_a_repository_of_its_model(storage, set_zone, caplog, path):
    class Base(DeclarativeBase):
        id = mapped_column(sa.Integer, primary_key=True)

    class Event(Base):
        __tablename__ = "timed_events"
        at = mapped_column(WITH_ZONE, default=datetime.now)
        day_id = mapped_column(sa.ForeignKey("days.id"))

    class Day(Base):
        __tablename__ = "days"
        events = relationship(Event)

    set_zone("JST-9")
    with storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
        (uow.session if path == "session" else uow.repository(Day)).add(Day(events=[Event()]))
    assert len(logged(caplog, "naive_default")) == 1


def test_local_default_causes_a_warning_with_asyncio(mesh_storage_url, define_event, set_zone, caplog):
    async def add():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            events = storage.repository(event_class)
            await events.add(event_class(id=1))
            return await events.get(1)

    set_zone("JST-9")
    event_class = define_event(default=datetime.now)
    assert round((asyncio.run(add()).at - datetime.now(UTC)) / timedelta(hours=1)) == 9
    assert len(logged(caplog, "naive_default")) == 1


@pytest.mark.parametrize(
    ("zone", "kind", "default"),
    [
        ("UTC0", WITH_ZONE, datetime.now),
        ("JST-9", sa.DateTime(), datetime.now),
        ("JST-9", WITH_ZONE, lambda: datetime.now(UTC)),
        ("JST-9", WITH_ZONE, lambda: datetime.now(UTC).replace(tzinfo=None)),
        ("JST-9", WITH_ZONE, sa.func.now()),
        ("JST-9", LocalAsUtc(), datetime.now),
    ],
)
def test_correct_default_causes_no_warning(storage, define_event, set_zone, caplog, zone, kind, default):
    set_zone(zone)
    event_class = define_event(kind, default=default)
    events = storage.repository(event_class)
    stored = events.get(events.add(event_class()).id).at
    assert abs(stored.astimezone(UTC) - datetime.now(UTC)) < timedelta(minutes=30)
    assert logged(caplog, "naive_default") == []
