"""After a caught error of the session, a block either raises and stores nothing, or commits all of its work."""

import asyncio
import inspect
import random
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from itertools import product
from typing import NamedTuple

import pytest
from sqlalchemy import JSON, ForeignKey, Integer, event, select, text
from sqlalchemy.exc import IntegrityError, MissingGreenlet
from sqlalchemy.orm import DeclarativeBase, mapped_column, relationship

from mesh_storage import MeshStorage, MeshStorageError
from mesh_storage.aio import AsyncMeshStorage
from tests.support.helpers import consume_all, message


class Base(DeclarativeBase):
    pass


class Card(Base):
    __tablename__ = "cards"
    id = mapped_column(Integer, primary_key=True)
    account_id = mapped_column(ForeignKey("accounts.id"))


class Account(Base):
    __tablename__ = "accounts"
    id = mapped_column(Integer, primary_key=True)
    balance = mapped_column(Integer, nullable=False)
    notes = mapped_column(JSON)
    cards = relationship(Card)


def reject(*_):
    raise ValueError


def fail_in(name):
    def mistake(session, _account):
        event.listen(session, name, reject, once=True)
        session.flush()

    return mistake


def flush_value(name, value):
    def mistake(session, account):
        setattr(account, name, value)
        session.flush()

    return mistake


def update_deleted_row(session, account):
    session.connection().execute(text("DELETE FROM accounts WHERE id = :id"), {"id": account.id})
    session.flush()


def insert_invalid_rows(session, _account):
    session.connection()  # An AsyncSession has the bulk methods only inside `run_sync`.
    session.bulk_insert_mappings(Account, [{"id": 0}])


MISTAKES = {
    **{name: fail_in(name) for name in ("before_flush", "after_flush", "after_flush_postexec")},
    "NULL": flush_value("balance", None),
    "invalid JSON": flush_value("notes", {1j}),
    "deleted row": update_deleted_row,
    "invalid SQL": lambda session, _: session.execute(text("SELECT 1 / 0")),
    "invalid bulk insert": insert_invalid_rows,
    # The remaining calls fail only without `await`.
    "lazy load": lambda _, account: account.cards,
    "flush": lambda session, _: session.flush(),
    "commit": lambda session, _: session.commit(),
    "begin_nested": lambda session, _: session.begin_nested(),
    "connection": lambda session, _: session.connection(),
}


class Case(NamedTuple):
    mistake: str
    block: str | None
    """The method whose block encloses the payment and the mistake."""
    is_caught_outside: bool
    """Whether the error leaves that block."""


BLOCKS = [(None, False), ("unclosed", False), *product(["savepoint", "begin", "begin_nested"], [False, True])]
CASES = [Case(mistake, *block) for mistake, block in product(MISTAKES, BLOCKS)]
CALLS = ["sync", "awaited", "not awaited"]


async def result_of(call):
    """Await the result of the async API, so that one scenario serves both APIs."""
    return await call if inspect.isawaitable(call) else call


@asynccontextmanager
async def entered(manager):
    async with AsyncExitStack() as stack:
        is_async = hasattr(manager, "__aenter__")
        yield await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)


async def pay(uow, number, case, call):
    """Store an order, and then a payment of two writes, which is followed by a mistake whose error is caught."""
    await result_of(uow.state.put(f"order/{number}", b""))
    outside, inside = suppress(Exception), nullcontext()
    if not case.is_caught_outside:
        outside, inside = inside, outside
    with outside:
        async with AsyncExitStack() as stack:
            if case.block == "unclosed":
                await result_of(uow.session.begin_nested())
            elif case.block:
                begin = uow.savepoint if case.block == "savepoint" else getattr(uow.session, case.block)
                await stack.enter_async_context(entered(begin()))
            account = await result_of(uow.session.get(Account, number))
            await result_of(uow.state.put(f"receipt/{number}", b""))
            account.balance -= 30
            with inside:
                if call == "awaited":
                    await uow.session.run_sync(MISTAKES[case.mistake], account)
                else:
                    MISTAKES[case.mistake](getattr(uow.session, "sync_session", uow.session), account)


def create_accounts(storage, count):
    with storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
        uow.session.add_all(Account(id=number, balance=100) for number in range(1, count + 1))


def check_outcomes(storage, cases, succeeded):
    """Check that each case has stored nothing unless its number is in `succeeded`, and never half of a payment."""
    keys = {entry.key for entry in storage.state.list()}
    with storage.begin() as uow:
        balances = dict(uow.session.execute(select(Account.id, Account.balance)).all())
    wrong = []
    for number, case in enumerate(cases, 1):
        stored = f"order/{number}" in keys, f"receipt/{number}" in keys, balances.get(number)
        allowed = [(True, True, 70)] if number in succeeded else [(False, False, 100)]
        # A failed flush rolls back the session's savepoint even if its error is caught inside, as in SQLAlchemy.
        is_undone = case.block == "savepoint" and (case.is_caught_outside or case.mistake == "invalid bulk insert")
        if number in succeeded and (is_undone or case.block == "begin_nested"):
            allowed.append((True, False, 100))
        if stored not in allowed:
            wrong.append(f"{case}: succeeded={number in succeeded}, (order, receipt, balance)={stored}")
    assert not wrong, "\n".join(wrong)
    assert 0 < len(succeeded) < len(cases)


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("is_explicit", [False, True], ids=["begin", "commit"])
def test_block_raises_or_commits_after_a_caught_error(storage, mesh_storage_url, call, is_explicit):
    cases = random.Random(1).sample(CASES, 60) if is_explicit else CASES
    create_accounts(storage, len(cases))
    succeeded = set()

    async def main():
        async with entered((MeshStorage if call == "sync" else AsyncMeshStorage).open(mesh_storage_url)) as opened:
            begin = opened.unit_of_work if is_explicit else opened.begin
            for number, case in enumerate(cases, 1):
                with suppress(Exception):
                    async with entered(begin()) as uow:
                        await pay(uow, number, case, call)
                        if is_explicit:
                            await result_of(uow.commit())
                    succeeded.add(number)

    asyncio.run(main())
    check_outcomes(storage, cases, succeeded)


@pytest.mark.parametrize("call", CALLS)
def test_consumer_acknowledges_a_message_only_with_its_work(storage, mesh_storage_url, call):
    # A commit in a handler would end the consumer.
    cases = [case for case in CASES if "commit" not in case and "begin" not in case]
    cases = cases if call == "not awaited" else random.Random(2).sample(cases, 25)
    create_accounts(storage, len(cases))
    numbers = range(1, len(cases) + 1)
    storage.messages.send_many(map(message, numbers))

    async def handle(uow, delivery):
        number = int(delivery.message.content)
        await pay(uow, number, cases[number - 1], call)

    async def consume():
        async with AsyncMeshStorage.open(mesh_storage_url) as opened:
            stop = asyncio.Event()
            consumer = asyncio.create_task(opened.consume("b", handle, max_attempts=1, poll=0.02, stop=stop))
            while not consumer.done() and ((left := await opened.messages.backlog("b")).due or left.leased):
                await asyncio.wait([consumer], timeout=0.02)
            stop.set()
            await consumer

    if call == "sync":
        with MeshStorage.open(mesh_storage_url) as opened:
            consume_all(opened, lambda *arguments: asyncio.run(handle(*arguments)), max_attempts=1)
    else:
        asyncio.run(consume())
    failed = {int(delivery.message.content) for delivery in storage.messages.dead("b", limit=1000).items}
    check_outcomes(storage, cases, {*numbers} - failed)


def test_commit_explains_a_flush_without_await_and_the_unit_of_work_continues(storage, mesh_storage_url):
    create_accounts(storage, 1)

    async def main():
        async with (
            AsyncMeshStorage.open(mesh_storage_url) as opened,
            opened.unit_of_work() as uow,
        ):
            await pay(uow, 1, Case("lazy load", None, False), "not awaited")
            with pytest.raises(MeshStorageError, match="rolled back, not committed") as caught:
                await uow.commit()
            assert caught.value.committed == "no"
            assert "await" in str(caught.value.__cause__)
            await uow.state.put("later", b"")
            await uow.commit()

    asyncio.run(main())
    assert [entry.key for entry in storage.state.list()] == ["later"]
    assert storage.repository(Account).get(1).balance == 100


def test_commit_listener_that_abandons_a_failed_savepoint_prevents_the_commit(storage):
    def add_duplicate(session):
        session.begin_nested()
        session.add(Account(id=1, balance=0))
        with suppress(IntegrityError):
            session.flush()

    create_accounts(storage, 1)
    with pytest.raises(MeshStorageError, match="not committed"), storage.begin() as uow:
        uow.state.put("order/1", b"")
        event.listen(uow.session, "before_commit", add_duplicate)
    assert storage.state.count() == 0


def test_error_of_a_bulk_method_may_be_caught_inside_its_savepoint(storage):
    create_accounts(storage, 1)
    with storage.begin() as uow:
        uow.state.put("order/1", b"")
        with uow.savepoint(), suppress(IntegrityError):
            uow.session.bulk_insert_mappings(Account, [{"id": 1, "balance": 0}])
        uow.session.add(Account(id=2, balance=0))
    assert (storage.state.count(), storage.repository(Account).count()) == (1, 2)


def test_rollback_without_await_raises_and_undoes_nothing(storage, mesh_storage_url):
    create_accounts(storage, 1)

    async def main():
        async with AsyncMeshStorage.open(mesh_storage_url) as opened, opened.begin() as uow:
            await pay(uow, 1, Case("flush", None, False), "awaited")
            with pytest.raises(MissingGreenlet):
                uow.session.sync_session.rollback()

    asyncio.run(main())
    assert (storage.state.count(), storage.repository(Account).get(1).balance) == (2, 70)
