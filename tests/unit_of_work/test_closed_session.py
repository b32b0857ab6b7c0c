"""A unit of work that ends without an exception has stored its writes, and one that has lost some of them raises."""

import asyncio
import inspect
import threading
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import Generic, TypeVar

import pytest
from sqlalchemy import ForeignKey, Text, event, insert, select, text
from sqlalchemy.exc import IntegrityError, InvalidRequestError
from sqlalchemy.orm import DeclarativeBase, Session, close_all_sessions, mapped_column, scoped_session, sessionmaker
from sqlalchemy.orm.exc import StaleDataError

from mesh_storage import MeshStorage, MeshStorageError, Message, Node, Settings, StateEntry
from mesh_storage.aio import AsyncMeshStorage

pytestmark = pytest.mark.filterwarnings("ignore:transaction already deassociated")


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    key = mapped_column(Text, primary_key=True)
    parent = mapped_column(ForeignKey("items.key"))


class AbandonError(Exception):
    """An error of the application."""


TAKEN = {"key": "taken"}


@pytest.fixture(scope="module")
def opened(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        with storage.begin() as uow:
            Base.metadata.create_all(uow.session.connection())
        yield storage, url


@pytest.fixture
def storage(opened):
    with opened[0].begin() as uow:
        uow.session.execute(text("DELETE FROM items; DELETE FROM mesh_state; INSERT INTO items VALUES ('taken')"))
    return opened[0]


@pytest.fixture(params=["sync", "asyncio"])
def run(request, opened, storage):
    """Return a function that runs a coroutine function in `begin()`, and returns the stored keys."""

    async def main(work):
        async with AsyncExitStack() as stack:
            chosen = storage
            if request.param == "asyncio":
                chosen = await stack.enter_async_context(AsyncMeshStorage.open(opened[1]))
            async with entered(chosen.begin()) as uow:
                await work(uow)

    def run(work, *, raises=False):
        with pytest.raises(MeshStorageError, match="nothing was committed") if raises else nullcontext():
            asyncio.run(main(work))
        return stored(storage)

    return run


def stored(storage):
    return {entry.key for entry in [*storage.state.list(), *storage.repository(Item).list()]} - {"taken"}


async def done(result):
    """Await the result of the async API, so that one scenario serves both APIs."""
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def entered(manager):
    async with AsyncExitStack() as stack:
        is_async = hasattr(manager, "__aenter__")
        yield await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)


def block(uow, kind):
    return entered(uow.savepoint() if kind == "savepoint" else getattr(uow.session, kind)())


async def put(uow, key):
    await done(uow.state.put(key, b""))


async def call(uow, helper):
    """Call a helper function that takes a synchronous Session."""
    return await uow.session.run_sync(helper) if hasattr(uow.session, "run_sync") else helper(uow.session)


def read(session):
    return session.scalars(select(Item.key)).all()


def read_and_close(session):
    with session:
        return read(session)


def flush(key):
    def helper(session):
        session.add(Item(key=key))
        session.flush()

    return helper


def remove_scoped(session):
    registry = scoped_session(lambda: session)
    registry()
    registry.remove()


CLOSES = {
    "with": read_and_close,
    "reset": lambda session: session.reset(),
    "close_all_sessions": lambda _: close_all_sessions(),
    "scoped_session": remove_scoped,
}
BULK_ERRORS = {
    "bulk_insert_mappings": lambda session: session.bulk_insert_mappings(Item, [TAKEN]),
    "bulk_save_objects": lambda session: session.bulk_save_objects([Item(**TAKEN)]),
    "bulk_update_mappings": lambda session: session.bulk_update_mappings(Item, [{"key": "none", "parent": "taken"}]),
}
each_block = pytest.mark.parametrize("kind", ["savepoint", "begin_nested"])
each_bulk_error = pytest.mark.parametrize("method", BULK_ERRORS)


# Closing the session


@each_block
@pytest.mark.parametrize("close", CLOSES)
def test_closing_the_session_keeps_the_writes_of_a_savepoint_and_raises_after_begin_nested(run, kind, close):
    async def work(uow):
        await put(uow, "order")
        async with block(uow, kind):
            await call(uow, flush("item"))
            await put(uow, "receipt")
            await call(uow, CLOSES[close])

    assert run(work, raises=kind == "begin_nested") == ({"order", "item", "receipt"} if kind == "savepoint" else set())


def test_helper_that_commits_and_closes_in_a_savepoint_raises(run):
    def save(session):
        with session:
            session.add(Item(key="item"))
            session.commit()

    async def work(uow):
        async with block(uow, "savepoint"):
            with pytest.raises(MeshStorageError, match="inside a savepoint"):
                await call(uow, save)
            await put(uow, "receipt")

    assert run(work) == {"receipt"}


@each_block
def test_closing_the_session_after_a_failed_statement_fails_the_commit_of_earlier_writes(run, kind):
    async def work(uow):
        async with block(uow, kind):
            await (put(uow, "item") if kind == "begin_nested" else call(uow, flush("item")))
            with suppress(IntegrityError):
                async with entered(uow.session) as session:
                    await done(session.execute(insert(Item).values(TAKEN)))

    assert run(work, raises=True) == set()


def test_closing_the_session_keeps_what_followed_a_committed_begin_nested(run):
    def save(session):  # In a plain Session, `commit` ends the savepoint.
        session.begin_nested()
        session.add(Item(key="item"))
        session.commit()

    async def work(uow):
        await call(uow, save)
        await put(uow, "receipt")
        await done(uow.session.close())

    assert run(work) == {"item", "receipt"}


def test_begin_nested_that_raises_after_closing_the_session_fails_the_commit(run):
    async def work(uow):
        await put(uow, "order")
        with suppress(AbandonError):
            async with block(uow, "begin_nested"):
                await call(uow, flush("item"))
                await call(uow, read_and_close)
                await put(uow, "receipt")
                raise AbandonError

    assert run(work, raises=True) == set()


def test_consumer_does_not_acknowledge_a_batch_without_its_rows(storage):
    stop = threading.Event()

    def handle(uow, deliveries):
        stop.set()
        for delivery in deliveries:
            with uow.savepoint(), uow.session as session:
                session.add(Item(key=delivery.message.id))
                session.flush()

    storage.messages.send_many(Message(id=key, from_node="a", to_node="b", content=b"") for key in "12")
    storage.consume_batches("b", handle, stop=stop)
    left = storage.messages.backlog("b")
    assert len(stored(storage)) + left.due + left.leased + left.delayed == 2


# Other users of the connection


@pytest.mark.parametrize("bind", ["get_bind", "connection"])
def test_failed_flush_of_a_second_session_fails_the_commit_of_earlier_writes(run, bind):
    def add_unless_stored(session):
        with Session(getattr(session, bind)()) as second, suppress(IntegrityError):
            second.add(Item(**TAKEN))
            second.commit()

    async def work(uow):
        await put(uow, "order")
        await call(uow, add_unless_stored)
        await put(uow, "receipt")

    assert run(work, raises=True) == set()


# Replacing a row


def test_object_that_replaces_a_deleted_one_is_stored(run, storage):
    storage.state.put("key", b"old")

    async def work(uow):
        await done(uow.session.delete(await done(uow.session.get(StateEntry, "key"))))
        uow.session.add(StateEntry(key="key", value=b"new"))

    run(work)
    assert storage.state.get("key").value == b"new"


def test_node_that_a_repository_adds_in_place_of_a_deleted_one_is_stored(run, storage):
    old = storage.nodes.put(Node(name="gw-1", ip_address="10.0.0.1", public_key="revoked"))

    async def work(uow):
        await done(uow.session.delete(await done(uow.session.get(Node, old.id))))
        await done(uow.nodes.add(Node(id=old.id, name="gw-1", ip_address="10.0.0.2", public_key="new")))

    run(work)
    node = storage.nodes.get(old.id)
    assert (node.ip_address, node.public_key) == ("10.0.0.2", "new")


# Programs that lose nothing by accident


def test_ordinary_rollbacks_and_closes_do_not_fail_the_commit(run):
    async def work(uow):
        await put(uow, "undone")
        await call(uow, read)
        await done(uow.rollback())
        await put(uow, "order")
        for kind in ("savepoint", "begin_nested"):
            with suppress(IntegrityError):
                async with block(uow, kind):
                    await call(uow, flush("taken"))
        await call(uow, read_and_close)

    assert run(work) == {"order"}


@pytest.mark.parametrize("has_pending_row", [False, True])
def test_close_outside_a_savepoint_keeps_flushed_rows_unless_it_discards_others(run, has_pending_row):
    async def work(uow):
        await call(uow, flush("flushed"))
        if has_pending_row:
            uow.session.add(Item(key="pending"))
        await done(uow.session.close())
        assert not uow.session.in_transaction()

    assert run(work, raises=has_pending_row) == (set() if has_pending_row else {"flushed"})


@each_block
def test_close_in_a_savepoint_detaches_objects_and_discards_pending_ones(run, kind):
    async def work(uow):
        async with block(uow, kind):
            item = await done(uow.session.get(Item, "taken"))
            uow.session.add(Item(key="pending"))
            await done(uow.session.close())
            assert item not in uow.session
            await put(uow, "receipt")
        assert item.key == "taken"

    assert run(work) == {"receipt"}


@each_block
@pytest.mark.parametrize("how", ["flush", "execute", "application"])
def test_error_may_leave_with_session_and_its_savepoint(run, kind, how):
    async def work(uow):
        await put(uow, "order")
        with pytest.raises(AbandonError if how == "application" else IntegrityError):
            async with block(uow, kind), entered(uow.session) as session:
                await call(uow, flush("undone"))
                if how == "application":
                    raise AbandonError
                await (call(uow, flush("taken")) if how == "flush" else done(session.execute(insert(Item), TAKEN)))
        await call(uow, flush("item"))

    # When the session closes, it cannot know that the error will also leave the block of `begin_nested`.
    # A failed flush has already rolled that savepoint back.
    raises = kind == "begin_nested" and how != "flush"
    assert run(work, raises=raises) == (set() if raises else {"order", "item"})


@each_block
def test_error_of_with_session_may_be_caught_in_a_savepoint_without_writes(run, kind):
    async def work(uow):
        await put(uow, "order")
        async with block(uow, kind):
            with suppress(IntegrityError):
                async with entered(uow.session) as session:
                    await done(session.execute(insert(Item).values(TAKEN)))
            await put(uow, "duplicate")

    assert run(work) == {"order", "duplicate"}


@pytest.mark.parametrize(
    ("ending", "in_savepoint"),
    [
        ("commit", False),
        ("failed flush", False),
        ("raise", False),
        ("return", False),
        ("raise", True),
        ("return", True),
    ],
)
def test_close_of_a_begin_nested_that_is_still_open_fails_the_commit(run, ending, in_savepoint):
    def save(session):
        with suppress(AbandonError, IntegrityError), session:
            savepoint = session.begin_nested()
            flush("item")(session)
            if ending == "raise":
                raise AbandonError
            if ending == "failed flush":
                flush("taken")(session)
            if ending == "commit":
                savepoint.commit()

    async def work(uow):
        await put(uow, "order")
        async with block(uow, "savepoint") if in_savepoint else AsyncExitStack():
            await call(uow, save)
        await put(uow, "receipt")

    stored = {"commit": {"order", "item", "receipt"}, "failed flush": {"order", "receipt"}}.get(ending, set())
    assert run(work, raises=not stored) == stored


@each_block
def test_session_may_begin_after_it_was_closed_in_a_savepoint(run, kind):
    def save(session):
        with session, session.begin():
            session.add(Item(key="item"))

    async def work(uow):
        async with block(uow, kind):
            await call(uow, read_and_close)
        await call(uow, save)

    assert run(work) == {"item"}


def test_begin_block_without_writes_may_raise_after_closing_the_session(run):
    async def work(uow):
        with suppress(AbandonError):
            async with block(uow, "begin"):
                await call(uow, read_and_close)
                raise AbandonError
        await put(uow, "order")

    assert run(work) == {"order"}


def test_savepoint_that_raises_after_close_is_rolled_back(run):
    async def work(uow):
        with suppress(AbandonError):
            async with block(uow, "savepoint"):
                await put(uow, "first")
                await call(uow, flush("second"))
                await done(uow.session.close())
                await put(uow, "third")
                raise AbandonError
        await call(uow, flush("item"))

    assert run(work) == {"item"}


def test_begin_nested_that_raises_after_a_failed_flush_and_close_keeps_no_object(run):
    async def work(uow):
        with suppress(InvalidRequestError):
            async with block(uow, "begin_nested"):
                with suppress(IntegrityError):
                    async with entered(uow.session):
                        await call(uow, flush("taken"))
                await call(uow, flush("undone"))

    assert run(work) == set()


def test_close_ends_if_a_listener_restarts_savepoints(storage):
    restarts = []

    def restart(session, ended):
        if ended.nested and len(restarts) < 50:
            restarts.append(session.begin_nested())

    with storage.unit_of_work() as uow:
        uow.session.begin_nested()
        event.listen(uow.session, "after_transaction_end", restart)
        uow.session.close()
        event.remove(uow.session, "after_transaction_end", restart)
    assert len(restarts) < 5


def test_close_in_a_savepoint_calls_no_commit_listener(run):
    calls = []

    async def work(uow):
        await call(uow, lambda session: event.listen(session, "after_commit", calls.append))
        with suppress(AbandonError):
            async with block(uow, "savepoint"):
                await call(uow, flush("undone"))
                await done(uow.session.close())
                raise AbandonError
        assert calls == []

    assert run(work) == set()


@each_bulk_error
@pytest.mark.parametrize("earlier", ["nothing", "read", "repository"])
def test_error_of_a_bulk_method_may_be_caught_if_nothing_is_lost(run, method, earlier):
    async def work(uow):
        await call(uow, flush("order"))
        async with block(uow, "savepoint"):
            await call(uow, flush("outer"))
            async with block(uow, "savepoint"):
                if earlier == "read":
                    await call(uow, read)
                if earlier == "repository":
                    await put(uow, "receipt")
                with suppress(IntegrityError, StaleDataError):
                    await call(uow, BULK_ERRORS[method])
                await put(uow, "receipt")

    assert run(work) == {"order", "outer", "receipt"}


def test_bulk_method_that_fails_in_its_second_statement_is_undone(run):
    async def work(uow):
        async with block(uow, "savepoint"):
            with suppress(IntegrityError):
                rows = [{"key": "undone", "parent": "taken"}, TAKEN]
                await call(uow, lambda session: session.bulk_insert_mappings(Item, rows))
        await put(uow, "receipt")

    assert run(work) == {"receipt"}


@each_block
@each_bulk_error
def test_error_of_a_bulk_method_may_leave_an_inner_block(run, kind, method):
    async def work(uow):
        async with block(uow, "savepoint"):
            await call(uow, flush("outer"))
            with pytest.raises((IntegrityError, StaleDataError)):
                async with block(uow, kind):
                    await call(uow, flush("undone"))
                    await call(uow, BULK_ERRORS[method])
            await call(uow, flush("later"))

    assert run(work) == {"outer", "later"}


def test_bulk_method_does_not_flush(run):
    async def work(uow):
        async with block(uow, "savepoint"):
            uow.session.add(Item(key="child", parent="parent"))
            await call(uow, lambda session: session.bulk_insert_mappings(Item, [{"key": "parent"}]))

    assert run(work) == {"parent", "child"}


def test_bulk_method_may_reject_its_arguments(run):
    async def work(uow):
        async with block(uow, "savepoint"):
            await call(uow, flush("item"))
            with pytest.raises(InvalidRequestError):
                await call(uow, lambda session: session.bulk_insert_mappings(AbandonError, []))

    assert run(work) == {"item"}


@pytest.mark.filterwarnings("error")
def test_failed_flush_that_leaves_a_savepoint_calls_each_rollback_listener_once(run):
    calls = []

    def listen(session):
        event.listen(session, "after_rollback", lambda *_: calls.append("hard"))
        event.listen(session, "after_soft_rollback", lambda *_: calls.append("soft"))

    async def work(uow):
        await call(uow, listen)
        with pytest.raises(IntegrityError):
            async with block(uow, "savepoint"):
                await call(uow, flush("taken"))
        assert calls == ["hard", "soft"]

    assert run(work) == set()


def test_failed_flush_stays_the_cause_of_the_rejected_commit(storage):
    with pytest.raises(MeshStorageError) as caught, storage.begin() as uow:
        uow.state.put("order", b"")
        with suppress(IntegrityError):
            flush("taken")(uow.session)
    assert caught.value.sqlstate == "23505"


def test_flush_error_may_be_caught_inside_begin_nested(run):
    async def work(uow):
        await put(uow, "order")
        async with block(uow, "begin_nested"):
            try:
                await call(uow, flush("taken"))
            except IntegrityError:
                await put(uow, "duplicate")

    assert run(work) == {"order", "duplicate"}


def test_begin_nested_may_be_rolled_back_explicitly(run):
    async def work(uow):
        async with block(uow, "savepoint"):
            await call(uow, flush("item"))
            async with block(uow, "begin_nested") as savepoint:
                await call(uow, flush("undone"))
                await done(savepoint.rollback())

    assert run(work) == {"item"}


def test_connection_may_be_rolled_back_before_the_first_write(run):
    async def work(uow):
        connection = await done(uow.session.connection())
        with suppress(IntegrityError):
            await done(connection.execute(insert(Item).values(TAKEN)))
        await done(connection.rollback())
        await put(uow, "duplicate")

    assert run(work) == {"duplicate"}


def test_unit_of_work_continues_after_its_own_rollback(run):
    async def work(uow):
        await put(uow, "undone")
        await call(uow, lambda session: session.connection().rollback())
        await done(uow.rollback())
        await put(uow, "undone too")
        await done(uow.session.rollback())
        await put(uow, "order")

    assert run(work) == {"order"}


def test_rollback_of_the_connection_does_not_affect_the_next_unit_of_work(opened, storage):
    with MeshStorage.open(settings=Settings(url=opened[1], pool_size=1)) as alone:
        with alone.unit_of_work() as uow:
            uow.state.put("undone", b"")
            uow.session.connection().rollback()
        with alone.begin() as uow:
            uow.session.add(Item(key="item"))
    assert stored(storage) == {"item"}


def test_second_session_may_write_and_use_its_own_savepoint(run):
    def save(session):
        with (
            Session(session.connection(), join_transaction_mode="create_savepoint") as second,
            suppress(IntegrityError),
            second.begin(),
        ):
            second.add(Item(**TAKEN))
        with Session(session.connection()) as second, second.begin():
            second.add(Item(key="item"))

    async def work(uow):
        await put(uow, "order")
        await call(uow, save)

    assert run(work) == {"order", "item"}


def test_duplicate_that_is_skipped_does_not_fail_the_commit(storage):
    with storage.begin() as uow:
        uow.state.put("order", b"")
        with suppress(IntegrityError), uow.savepoint(), uow.session as session:
            session.add(Item(key="taken"))
            session.flush()
    assert storage.state.find("order")


def test_rollback_after_a_commit_of_the_connection_does_not_fail_the_commit(storage):
    with storage.begin() as uow:
        connection = uow.session.connection()
        for key in ("first", "taken", "last"):
            try:
                connection.execute(insert(Item).values(key=key))
                connection.commit()
            except IntegrityError:
                connection.rollback()
    assert stored(storage) == {"first", "last"}


@pytest.mark.parametrize("fails", [False, True])
def test_close_in_an_inner_savepoint_keeps_the_writes_of_the_outer_one(run, fails):
    async def work(uow):
        async with block(uow, "savepoint"):
            await call(uow, flush("outer"))
            with suppress(IntegrityError):
                async with block(uow, "savepoint"), entered(uow.session):
                    await call(uow, flush("taken" if fails else "inner"))
            await call(uow, flush("later"))

    assert run(work) == {"outer", "later"} | (set() if fails else {"inner"})


def test_session_may_be_used_again_after_it_was_closed_in_a_savepoint(run):
    async def work(uow):
        async with block(uow, "savepoint"):
            await call(uow, read_and_close)
            uow.session.add(item := Item(key="item"))
        item.key = "renamed"

    assert run(work) == {"renamed"}


def test_rollback_with_an_open_begin_nested_does_not_fail_the_next_commit(run):
    async def work(uow):
        await put(uow, "undone")
        await call(uow, lambda session: session.begin_nested())
        await done(uow.rollback())
        await put(uow, "order")

    assert run(work) == {"order"}


def test_override_of_close_gets_its_arguments_and_runs_at_once_in_a_savepoint(opened, storage):
    class FlushingSession(Session):
        def close(self, *, flush=False):
            if flush:
                self.flush()
            super().close()

    with MeshStorage.open(opened[1], session_class=FlushingSession) as custom, custom.begin() as uow, uow.savepoint():
        uow.session.add(Item(key="item"))
        uow.session.close(flush=True)
    assert stored(storage) == {"item"}


class Flushing:
    def close(self, *, flush=False):
        if flush:
            self.flush()
        super().close()


class WithMixin(Flushing, Session):
    pass


class WithOverride(Session):
    def close(self, *, flush=False):
        if flush:
            self.flush()
        super().close()


class WithoutSuper(Session):
    def close(self, *, flush=False):
        if flush:
            self.flush()
        Session.close(self)


@pytest.mark.parametrize(
    "session_class",
    [WithMixin, type("Child", (WithOverride,), {}), sessionmaker(class_=WithOverride), WithoutSuper],
    ids=["mixin", "subclass", "sessionmaker", "without super"],
)
def test_inherited_override_of_close_runs_and_keeps_the_writes_of_a_savepoint(opened, storage, session_class):
    with MeshStorage.open(opened[1], session_class=session_class) as custom, custom.begin() as uow, uow.savepoint():
        uow.session.add(Item(key="item"))
        uow.session.close(flush=True)
    assert stored(storage) == {"item"}


def test_listener_that_a_session_class_registers_for_its_subclasses_fires_once(opened, storage):
    flushes = []

    class Audited(Session):
        def __init_subclass__(cls):
            super().__init_subclass__()
            event.listen(cls, "before_flush", lambda session, *_: flushes.append([item.key for item in session.new]))

    with MeshStorage.open(opened[1], session_class=Audited) as custom, custom.begin() as uow:
        uow.session.add(Item(key="item"))
    assert flushes == [["item"]]
    assert stored(storage) == {"item"}


class Finishing:
    def finish(self):
        self.flush()
        super().close()


class Exiting(Session):
    def __exit__(self, *_):
        self.flush()
        super().close()


class Typed(Finishing, Generic[TypeVar("T")], Session):  # noqa: PYI059, UP046 - this order puts `Generic` before `Session`
    def __exit__(self, *_):
        self.finish()


@pytest.mark.parametrize("base", [Exiting, Typed])
def test_inherited_method_that_calls_super_close_keeps_the_writes_of_a_savepoint(opened, storage, base):
    with MeshStorage.open(opened[1], session_class=sessionmaker(class_=base)) as custom, custom.begin() as uow:
        with uow.savepoint(), uow.session as session:
            session.add(Item(key="item"))
        assert not uow.session.identity_map
    assert stored(storage) == {"item"}
