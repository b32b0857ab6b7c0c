"""Run the workers of the manual in an application whose `scoped_session` has a `scopefunc`."""

import re
import threading
from contextvars import ContextVar

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import insert
from sqlalchemy.orm import DeclarativeBase, mapped_column, scoped_session, sessionmaker

from mesh_storage import Message
from tests.docs.conftest import DOCS
from tests.schema.alembic_environment import engine_of
from tests.support.processes import eventually

PAGE = (DOCS / "existing-application.md").read_text()
request = ContextVar("request", default=None)


class Base(DeclarativeBase):
    pass


class Ticket(Base):
    __tablename__ = "tickets"
    subject = mapped_column(sa.Text, primary_key=True)


inbox = sa.Table(
    "inbox",
    Base.metadata,
    sa.Column("message_id", sa.Text, primary_key=True),
    sa.Column("receiver", sa.Text, primary_key=True),
)


@pytest.mark.timing
@pytest.mark.parametrize(
    ("worker", "enters_scope", "expected"),
    [("worker", False, ["second"]), ("worker", True, ["first", "second"]), ("inbox_worker", True, ["first", "second"])],
)
def test_concurrent_handlers_need_a_scope_each(storage, mesh_storage_url, raw, worker, enters_scope, expected):
    first_has_added, second_has_ended, first_has_ended, stop = (threading.Event() for _ in range(4))
    engine = engine_of(mesh_storage_url)
    Base.metadata.create_all(engine)
    scoped = scoped_session(sessionmaker(engine), scopefunc=request.get)

    def open_ticket(_session, subject):
        if subject == "second" and not second_has_ended.is_set():
            raise TimeoutError("a device did not answer")
        scoped.add(Ticket(subject=subject))
        first_has_added.set()
        assert second_has_ended.wait(30)

    names = {"SessionLocal": scoped, "engine": engine, "inbox": inbox, "insert": insert, "open_ticket": open_ticket}
    exec(re.search(rf"# app/{worker}\.py\n.*?(def handle.*?)\nif __name__", PAGE, re.DOTALL)[1], names)  # noqa: S102

    def handle(uow, delivery):
        is_second = delivery.message.id == "second"
        if is_second:
            assert (first_has_ended if second_has_ended.is_set() else first_has_added).wait(30)
        if enters_scope:
            request.set(object())
        try:
            names["handle"](uow, delivery)
        finally:
            scoped.remove()
            (second_has_ended if is_second else first_has_ended).set()

    for name in ("first", "second"):
        storage.messages.send(Message(id=name, from_node="api", to_node="worker", content=name.encode()))
    consumer = threading.Thread(target=lambda: storage.consume("worker", handle, concurrency=2, stop=stop))
    consumer.start()
    try:
        assert eventually(lambda: not storage.messages.deliveries("worker").items)
    finally:
        stop.set()
        consumer.join()
    assert sorted(subject for (subject,) in raw.execute("SELECT subject FROM tickets")) == expected
