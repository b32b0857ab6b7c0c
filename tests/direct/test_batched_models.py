"""Batched reads of application models return the same objects as separate reads."""

from collections.abc import Iterator
from contextvars import ContextVar
from functools import partial
from typing import Any
from uuid import UUID

import pytest
from sqlalchemy import ARRAY, Integer, Numeric, Text, TypeDecorator, Uuid, create_engine, event, func
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from mesh_storage import NotFoundError
from tests.support import batches
from tests.support.batches import outcomes
from tests.support.helpers import at_once, executed, opened

always_batched = batches.always_batched
pytestmark = pytest.mark.usefixtures("always_batched")

READER = ContextVar("reader", default="")
ID = UUID(int=0xABC)


class Signed(TypeDecorator[str]):
    impl, cache_ok = Text, True

    def process_result_value(self, value: Any, _dialect: Any) -> str:
        return value + READER.get()


class Base(DeclarativeBase):
    pass


class Reading(Base):
    __tablename__ = "readings"

    note: Mapped[str] = mapped_column(Signed)
    device: Mapped[UUID] = mapped_column(primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    samples: Mapped[list[int]] = mapped_column(ARRAY(Integer))


class Token(Base):
    __tablename__ = "tokens"

    id: Mapped[str] = mapped_column(Uuid(as_uuid=False), primary_key=True)


class Channel(Base):
    __tablename__ = "channels"

    frequency = mapped_column(Numeric, primary_key=True, autoincrement=False)


class Account(Base):
    __tablename__ = "accounts"

    name: Mapped[str] = mapped_column(primary_key=True)


@pytest.fixture
def url(mesh_storage_url: str, raw) -> Iterator[str]:
    engine = create_engine("postgresql+psycopg://", creator=lambda: type(raw).connect(mesh_storage_url))
    Base.metadata.create_all(engine)
    engine.dispose()
    raw.execute(f"""
        INSERT INTO readings VALUES ('by ', '{ID}', 1, '{{1,2}}');
        INSERT INTO tokens VALUES ('{ID}');
        ALTER TABLE accounts ALTER name TYPE char(5);
        INSERT INTO accounts VALUES ('ann');
    """)
    return mesh_storage_url


def test_batched_objects_are_loaded_in_the_context_of_each_caller_and_share_no_values(url: str) -> None:
    def get(reader: str, *key: Any) -> Reading:
        READER.set(reader)
        return storage.repository(Reading).get(*key)

    with opened(url, pool_size=1) as storage, executed() as statements:
        assert storage.repository(Reading).fallback_reasons == ()
        first, second, missing = outcomes(
            storage, [partial(get, "ann", ID, 1), partial(get, "bob", (ID, 1)), partial(get, "eve", ID, 2)]
        )
    assert sum("FROM readings" in each for each in statements) == 1
    assert (first.note, second.note, first.samples, type(missing)) == ("by ann", "by bob", [1, 2], NotFoundError)
    assert first.samples is not second.samples


def test_reads_are_still_batched_after_a_unit_of_work_has_tracked_the_model(url: str) -> None:
    with opened(url, pool_size=1) as storage:
        storage.run(lambda uow: uow.repository(Reading).get(ID, 1))
        with executed() as statements:
            outcomes(storage, [partial(storage.repository(Reading).get, ID, 1)] * 3)
    assert sum("FROM readings" in statement for statement in statements) == 1


def test_batched_read_finds_a_key_that_the_server_considers_equal(url: str) -> None:
    with opened(url, pool_size=1) as storage, opened(url, auto_batch=False) as unbatched:
        for model, keys in ((Token, [str(ID), str(ID).upper(), str(UUID(int=1))]), (Account, ["ann", "ann ", "bob"])):
            found = outcomes(storage, [partial(storage.repository(model).find, key) for key in keys])
            assert [each is not None for each in found] == [
                unbatched.repository(model).find(key) is not None for key in keys
            ]
            assert (found[0] is not None, found[-1]) == (True, None)


def test_model_with_a_session_listener_is_never_batched(url: str) -> None:
    maker, seen = sessionmaker(), []
    event.listen(maker, "do_orm_execute", seen.append)
    with opened(url, session_class=maker) as storage:
        assert [each.number for each in at_once(6, lambda: storage.repository(Reading).get(ID, 1))] == [1] * 6
    assert len(seen) == 6


def test_failed_conversion_of_returned_value_rolls_the_write_back(url: str, raw) -> None:
    with opened(url) as storage:
        token = READER.set(None)
        try:
            with pytest.raises(TypeError, match="concatenate"):
                storage.repository(Reading).add(Reading(note=func.lower("A"), device=ID, number=2, samples=[]))
        finally:
            READER.reset(token)
    assert raw.execute("SELECT count(*) FROM readings").fetchone() == (1,)


def test_reads_by_decimal_key_accept_integers(url: str, raw) -> None:
    raw.execute("INSERT INTO channels VALUES (1.00), (2.40)")
    with opened(url) as storage:
        assert storage.repository(Channel).get(1).frequency == 1
        assert storage.repository(Channel).find(2) is None
