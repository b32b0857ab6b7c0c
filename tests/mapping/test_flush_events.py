"""Listeners see the same in a precompiled flush as in a plain Session. test_write_equivalence.py has more cases."""

import warnings
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.mutable import MutableDict

from mesh_storage import AlreadyExistsError, ConflictError, InvalidInputError, MeshStorageError, NotFoundError
from tests.mapping.write_listeners import FLUSH_EVENTS, MAPPER_EVENTS, ListenerError, describe_history
from tests.mapping.write_programs import counting_pipelines
from tests.schema.alembic_environment import engine_of
from tests.support.both_apis import opener
from tests.support.helpers import executed, listening, run_on


class Base(orm.DeclarativeBase):
    pass


class Folder(Base):
    __tablename__ = "folders"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    name = orm.mapped_column(sa.Text, unique=True)
    size = orm.mapped_column(sa.Integer, default=1, onupdate=2)
    made = orm.mapped_column(sa.Text, server_default="made")
    stamp = orm.mapped_column(sa.Text, onupdate=sa.func.lower("STAMP"))
    version = orm.mapped_column(sa.Integer, nullable=False)
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012 - SQLAlchemy's convention


class File(Base):
    __tablename__ = "files"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    kind = orm.mapped_column(sa.Text)
    name = orm.mapped_column(sa.Text)
    folder_id = orm.mapped_column(sa.ForeignKey("folders.id"))
    folder = orm.relationship(Folder)
    options = orm.mapped_column(MutableDict.as_mutable(JSONB), default=lambda: {"tags": []})
    __mapper_args__ = {"polymorphic_on": kind, "polymorphic_identity": "file"}  # noqa: RUF012


class Image(File):
    height = orm.mapped_column(sa.Integer, default=480)
    __mapper_args__ = {"polymorphic_identity": "image"}  # noqa: RUF012


class Shelf(Base):
    __tablename__ = "shelves"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    kind = orm.mapped_column(sa.Text, server_default="shelf")
    made = orm.mapped_column(sa.Text, server_default="made")
    __mapper_args__ = {"polymorphic_on": kind, "polymorphic_identity": "shelf"}  # noqa: RUF012


class WideShelf(Shelf):
    width = orm.mapped_column(sa.Integer, server_default="640")
    __mapper_args__ = {"polymorphic_identity": "wide"}  # noqa: RUF012


class Hex(sa.TypeDecorator):
    impl = sa.LargeBinary
    cache_ok = True


class Post(Base):
    __tablename__ = "posts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    title = orm.mapped_column(sa.Text, default="untitled")
    replies = orm.mapped_column(sa.Integer, default=0)
    score = orm.mapped_column(sa.Integer, sa.Computed("replies * 10"))
    log = orm.mapped_column(JSONB)
    body = orm.mapped_column(sa.LargeBinary)
    digest = orm.mapped_column(Hex)


class Reply(Base):
    __tablename__ = "replies"
    id = orm.mapped_column(sa.Integer, primary_key=True)


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        yield made


@pytest.fixture(scope="module")
def engine(url):
    made = engine_of(url)
    Base.metadata.create_all(made)
    yield made
    made.dispose()


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def storage(request, url):
    with opener(request.param) as opens, opens(url) as opened:
        yield opened


@pytest.fixture(autouse=True)
def empty(engine):
    def truncate():
        with engine.begin() as connection:
            connection.exec_driver_sql("TRUNCATE folders, files, shelves, posts, replies RESTART IDENTITY")

    truncate()
    return truncate


def describe(entity):
    state = sa.inspect(entity)
    histories = {column.key: describe_history(state, column.key) for column in state.mapper.column_attrs}
    return type(entity).__name__, state.identity, histories, sorted(state.expired_attributes)


def read_rows(connection):
    return [connection.exec_driver_sql(f"TABLE {table} ORDER BY id").all() for table in ("folders", "files")]


@contextmanager
def recording():
    """Yield what listeners for all mapper and flush events see, including the stored rows and the warnings."""
    heard = []

    def on_row(event, mapper, connection, entity):
        heard.append((event, mapper, describe(entity), read_rows(connection)))

    def on_flush(event, session, context, *_):
        groups = [sorted((describe(entity) for entity in group), key=repr) for group in (session.new, session.dirty)]
        deleted = [bool(context.is_deleted(sa.inspect(entity))) for entity in session.deleted]
        heard.append((event, groups, deleted, context.attributes.setdefault("first", event)))

    with ExitStack() as stack, warnings.catch_warnings(record=True, action="always") as caught:
        for event in MAPPER_EVENTS:
            stack.enter_context(listening(event, partial(on_row, event), Base, propagate=True))
        for event in FLUSH_EVENTS:
            stack.enter_context(listening(event, partial(on_flush, event), orm.Session))
        yield heard
    heard += [str(warning.message)[:15] for warning in caught]


def write_all_kinds(session):
    folders = [Folder(name=name) for name in "abc"]
    image = Image(name="logo", folder=folders[0])
    session.add_all([*folders, image])
    session.flush()
    assert isinstance(image.options, MutableDict)
    image.options["tags"] = ["new"]
    folders[1].name = "renamed"
    folders[0].name = "a"  # SQLAlchemy emits the events of an object without a net change too.
    session.add(Folder(name="d"))
    session.flush()
    session.delete(folders[2])
    session.flush()


def assign_sql(_mapper, _connection, entity):
    entity.name = sa.func.upper(entity.name)


def change_key(_mapper, _connection, entity):
    if entity.name == "renamed":
        entity.id = 20


def add_object(_mapper, _connection, entity):
    if entity.name == "renamed":
        orm.object_session(entity).add(Folder(name="late"))


def edit_other(_mapper, _connection, entity):
    orm.object_session(entity).get(Folder, 3).name = f"after {entity.name}"


def spoil_discriminator(_mapper, _connection, entity):
    entity.kind = "file"


def audit(session, *_):
    session.add_all([Folder(name=f"audit {entity.name}") for entity in session.deleted])


def add_afterwards(session, _context):
    if any(folder.name == "d" for folder in session.new):
        session.add(Folder(name="e"))


def refuse(*_):
    raise ListenerError


@pytest.mark.parametrize(
    ("event", "listener", "target"),
    [
        ("before_update", lambda *_: None, Folder),
        ("before_insert", assign_sql, Image),
        ("before_update", assign_sql, Folder),
        ("before_update", change_key, Folder),
        ("after_update", add_object, Folder),
        ("after_update", edit_other, Image),
        ("before_insert", spoil_discriminator, Image),
        ("before_flush", audit, orm.Session),
        ("after_flush", add_afterwards, orm.Session),
        ("after_update", refuse, Folder),
        ("after_flush_postexec", refuse, orm.Session),
    ],
)
def test_listeners_see_the_same_as_in_a_plain_session(storage, engine, empty, event, listener, target):
    def observe(session):
        with recording() as heard, listening(event, listener, target), suppress(ListenerError):
            write_all_kinds(session)
            heard.append(read_rows(session.connection()))
        return heard, session.is_active

    with orm.Session(engine) as session:
        expected = observe(session)
    empty()
    with storage.unit_of_work() as uow, counting_pipelines() as calls:
        assert run_on(uow.session, observe) == expected
    assert calls


def test_server_default_of_a_subclass_is_loaded_as_in_a_plain_session(storage, engine, empty):
    def observe(session):
        with recording() as heard:
            session.add(WideShelf())
            session.flush()
        return heard

    with orm.Session(engine) as session:
        expected = observe(session)
    empty()
    with storage.unit_of_work() as uow:
        assert run_on(uow.session, observe) == expected


def test_listener_of_a_sessionmaker_gets_a_precompiled_flush(url):
    factory = orm.sessionmaker()
    sa.event.listen(factory, "before_flush", audit)
    with opener("sync") as opens, opens(url, session_class=factory) as storage, counting_pipelines() as calls:
        storage.repository(Folder).delete(storage.repository(Folder).add(Folder(name="a")))
        assert [folder.name for folder in storage.repository(Folder).list()] == ["audit a"]
    assert calls == [1, 2]


def test_handle_error_listener_sees_the_error_of_a_default(storage, monkeypatch):
    monkeypatch.setattr(Folder.__mapper__, "version_id_generator", refuse)
    with listening("handle_error", lambda failure: KeyError(type(failure.sqlalchemy_exception))):
        with pytest.raises(KeyError, match="StatementError"):
            storage.repository(Folder).add(Folder())
        with storage.unit_of_work() as uow, pytest.raises(KeyError, match="StatementError"):
            run_on(uow.session, lambda session: (session.add(Folder()), session.flush()))


# The calls of repositories


def list_commands(statements):
    return [statement.split()[0] for statement in statements]


def test_delete_reads_the_row_once_and_shows_it_to_the_listener(storage, engine):
    storage.repository(Folder).add_many([Folder(name=name) for name in "abcd"])
    heard = []
    with listening("before_delete", lambda *call: heard.append(call[2].name), Folder), storage.begin() as uow:
        folders = uow.repository(Folder)
        first, changed, gone, stale = folders.list()
        with engine.begin() as connection:
            connection.exec_driver_sql("UPDATE folders SET name = 'changed' WHERE id = 2")
            connection.exec_driver_sql("DELETE FROM folders WHERE id = 3; UPDATE folders SET version = 7 WHERE id = 4")
        with executed() as statements:
            folders.delete(first)
        folders.delete(changed)
        with pytest.raises(NotFoundError):
            folders.delete(gone)
        with pytest.raises(ConflictError):
            folders.delete(stale)
    assert (list_commands(statements), heard) == (["SELECT", "DELETE"], ["a", "changed"])


def test_direct_put_needs_no_savepoint(storage):
    with listening("before_insert", lambda *_: None, Folder), executed() as statements:
        storage.repository(Folder).put(Folder(id=1, name="a"))
    assert list_commands(statements) == ["SELECT", "INSERT"]


def test_direct_put_that_loses_a_race_updates_the_row_and_undoes_the_sql_of_its_listener(storage, engine):
    def race(_mapper, connection, _folder):
        connection.exec_driver_sql("INSERT INTO files (name) VALUES ('inserting')")
        with engine.begin() as other:
            other.exec_driver_sql("INSERT INTO folders (id, name, version) VALUES (1, 'theirs', 1)")

    folder = Folder(id=1, name="ours")
    with listening("before_insert", race, Folder):
        assert storage.repository(Folder).put(folder) is folder
    assert (folder.name, folder.version, storage.repository(File).count()) == ("ours", 2, 0)
    assert storage.repository(Folder).get(1).name == "ours"


def test_direct_put_that_loses_a_race_still_writes_its_stored_objects(storage, engine):
    def race(*_):
        with engine.begin() as other:
            other.exec_driver_sql("INSERT INTO files (id, kind) VALUES (2, 'file')")

    stored = storage.repository(File).add(File(id=1, name="ours"))
    storage.repository(File).patch(1, {"name": "theirs"})
    with listening("before_insert", race, File):
        storage.repository(File).put_many([stored, File(id=2, name="new")])
    assert [file.name for file in storage.repository(File).list()] == ["ours", "new"]


def test_direct_put_of_a_taken_unique_value_raises_and_leaves_the_object_new(storage):
    storage.repository(Folder).add(Folder(name="a"))
    folder = Folder(id=5, name="a")
    with listening("before_insert", lambda *_: None, Folder), pytest.raises(AlreadyExistsError):
        storage.repository(Folder).put(folder)
    assert (sa.inspect(folder).transient, folder.version) == (True, None)


def test_put_under_do_orm_execute_sees_only_the_visible_rows(storage):
    def hide_all(state):
        state.statement = state.statement.options(orm.with_loader_criteria(Folder, sa.false()))

    with listening("do_orm_execute", hide_all, orm.Session), counting_pipelines() as calls:
        storage.repository(Folder).add(Folder(id=1, name="a"))
        assert calls == [1]
        with pytest.raises(AlreadyExistsError):
            storage.repository(Folder).put(Folder(id=1, name="b"))


@pytest.mark.parametrize("count", [1, 70])
def test_nested_change_of_a_mutable_dict_is_stored(storage, count):
    storage.repository(File).add_many([File(options={"tags": [1]}) for _ in range(count)])
    with storage.begin() as uow:
        files = uow.repository(File).list()
        with executed() as statements:
            uow.commit()
        files[-1].options["tags"][0] = True
    assert statements == []
    assert storage.repository(File).get(count).options["tags"][0] is True


@contextmanager
def posts_of(storage, is_direct):
    if is_direct:
        yield storage.repository(Post)
    else:
        with storage.begin() as uow:
            yield uow.repository(Post)


@pytest.mark.parametrize("is_direct", [True, False])
@pytest.mark.parametrize("event", ["before_insert", "before_flush"])
def test_listener_sees_the_none_that_put_stores_instead_of_a_default(storage, event, is_direct):
    seen = []

    def fill_second(_mapper, _connection, post):
        seen.append(post.title)
        if post.id == 2:
            post.title = "filled"

    def fill_new(session, *_):
        for post in session.new:
            fill_second(None, None, post)

    listener, target = (fill_second, Post) if event == "before_insert" else (fill_new, orm.Session)
    with listening(event, listener, target), posts_of(storage, is_direct) as posts:
        posts.put_many([Post(id=1, title=None), Post(id=2, title=None), Post(id=3)])
    assert seen == [None, None, None]
    assert [post.title for post in storage.repository(Post).list()] == [None, "filled", "untitled"]


@pytest.mark.parametrize("is_direct", [True, False])
def test_put_that_loses_a_race_stores_a_listeners_edit_in_place_once(storage, engine, is_direct):
    def append_and_race(_mapper, _connection, post):
        post.log["events"].append("created")
        if post.id == 1:
            with engine.begin() as other:
                other.exec_driver_sql("INSERT INTO posts (id) VALUES (1)")

    with listening("before_insert", append_and_race, Post), posts_of(storage, is_direct) as posts:
        posts.put_many([Post(id=number, log={"events": []}) for number in (1, 2)])
    assert [post.log["events"] for post in storage.repository(Post).list()] == [[], ["created"]]


@pytest.mark.parametrize("event", ["after_insert", "before_delete", "after_delete"])
def test_computed_column_follows_the_sql_of_another_models_listener(storage, event):
    def count_reply(_mapper, connection, _reply):
        connection.exec_driver_sql("UPDATE posts SET replies = replies + 1")

    def write(session):
        post = session.get(Post, 1)
        reply = session.get(Reply, 1)
        post.title = "edited"
        session.delete(reply)
        session.add(Reply())
        session.flush()
        assert post.score == 10

    storage.repository(Post).add(Post())
    storage.repository(Reply).add(Reply())
    with listening(event, count_reply, Reply), storage.begin() as uow:
        run_on(uow.session, write)


@pytest.mark.parametrize("name", ["body", "digest"])
def test_binary_column_of_a_model_with_a_listener_refuses_text(storage, name):
    posts = storage.repository(Post)
    with listening("before_insert", lambda *_: None, Post):
        with pytest.raises(InvalidInputError):
            posts.add(Post(**{name: "\\x41"}))
        posts.add_many([Post(**{name: value}) for value in (b"\0", b"a", None)])
    assert [getattr(post, name) for post in posts.list()] == [b"\0", b"a", None]


@pytest.mark.parametrize(("name", "value"), [("title", "a\0"), ("title", object()), ("log", {"a": {1}})], ids=type)
def test_tracer_sees_the_error_of_a_value_that_a_listener_has_assigned(storage, name, value):
    errors = []

    def record(failure):
        errors.append(failure.original_exception)

    record.__module__ = "sentry_sdk.integrations.sqlalchemy"
    with (
        listening("before_insert", lambda _, __, post: setattr(post, name, value), Post),
        listening("handle_error", record),
        pytest.raises(MeshStorageError),
    ):
        storage.repository(Post).add(Post())
    assert len(errors) == 1
