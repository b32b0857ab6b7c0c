"""Many rows travel in round trips and statements of a limited size, and each statement has the whole time limit."""

import tracemalloc

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    InvalidInputError,
    Mesh,
    Message,
    StorageTimeoutError,
    UnavailableError,
)
from mesh_storage._postgres import row_sizes
from mesh_storage._postgres.connect import client_timeouts
from tests.support.both_apis import opener
from tests.support.processes import frozen

MIB = 2**20
ROWS = 50
TEXT = "x" * 400_000
DATA = TEXT.encode()


class Base(DeclarativeBase):
    pass


class Columns:
    id: Mapped[int] = mapped_column(primary_key=True)
    data: Mapped[bytes | None]
    text: Mapped[str | None]
    document: Mapped[dict | None] = mapped_column(JSONB(none_as_null=True))


class File(Columns, Base):
    __tablename__ = "files"


class VersionedFile(Columns, Base):
    __tablename__ = "versioned_files"
    version: Mapped[int] = mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


class Folder(Columns, Base):
    __tablename__ = "folders"
    parent_id: Mapped[int | None] = mapped_column("parent id", sa.ForeignKey("folders.id"))
    state: Mapped[str] = mapped_column(server_default="new")


@pytest.fixture(params=["sync", "asyncio"])
def opens(request, mesh_storage_url):
    engine = sa.create_engine("postgresql+psycopg://", creator=lambda: psycopg.connect(mesh_storage_url))
    Base.metadata.create_all(engine)
    engine.dispose()
    with opener(request.param) as opens:
        yield opens


@pytest.fixture
def storage(opens, mesh_storage_url):
    with opens(mesh_storage_url) as opened:
        yield opened


@pytest.fixture
def impatient(opens, mesh_storage_url, monkeypatch):
    """Yield a storage whose client waits for 1.2 s."""
    monkeypatch.setattr(client_timeouts, "_RESPONSE_GRACE_S", 0.2)
    with opens(mesh_storage_url, statement_timeout=1) as opened:
        yield opened


@pytest.fixture
def tiny_statements(monkeypatch):
    monkeypatch.setattr(row_sizes, "MAX_SIZE", 250)


def edit_all(uow, model=VersionedFile, **values):
    for file in uow.repository(model).list():
        for name, value in values.items():
            setattr(file, name, value)
    uow.session.flush()


def execute_many(uow, count=ROWS, **values):
    uow.session.execute(sa.update(File), [{"id": number + 1, **values} for number in range(count)])


def build_messages(ids, content):
    return [Message(id=str(key), from_node="api", to_node="gw", content=content) for key in ids]


def create_files(storage, count, trigger="NULL"):
    with storage.begin() as uow:
        function = f"CREATE FUNCTION slow() RETURNS trigger AS 'BEGIN {trigger}; RETURN new; END' LANGUAGE plpgsql"
        uow.session.execute(sa.text(function))
        for model in (File, VersionedFile):
            uow.repository(model).add_many([model() for _ in range(count)])
            creation = (
                f"CREATE TRIGGER slow BEFORE UPDATE ON {model.__tablename__} FOR EACH ROW EXECUTE FUNCTION slow()"
            )
            uow.session.execute(sa.text(creation))


WRITES = {
    "versioned edits": lambda uow: edit_all(uow, data=DATA),
    "unversioned edits": lambda uow: edit_all(uow, File, text=TEXT),
    "add_many of text": lambda uow: uow.repository(File).add_many([File(text=TEXT) for _ in range(ROWS)]),
    "add_many of bytes": lambda uow: uow.repository(File).add_many([File(data=DATA) for _ in range(ROWS)]),
    "put_many": lambda uow: uow.repository(File).put_many([File(id=-n, text=TEXT) for n in range(ROWS)]),
    "executemany": lambda uow: execute_many(uow, text=TEXT),
    "insert of a Session": lambda uow: uow.session.execute(
        sa.insert(File).returning(File.id), [{"document": {"a": TEXT}}] * ROWS
    ),
    "state": lambda uow: uow.state.put_many(dict.fromkeys(map(str, range(ROWS)), DATA)),
    "store_many": lambda uow: uow.messages.store_many(build_messages(range(ROWS), DATA)),
    "send_many": lambda uow: uow.messages.send_many(build_messages(range(ROWS), DATA)),
    "append_many": lambda uow: uow.consensus_log.append_many([(1, n + 1, DATA) for n in range(ROWS)]),
}


@pytest.mark.heavy
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_large_rows_are_not_all_encoded_at_once(storage, monkeypatch, write):
    create_files(storage, ROWS)
    monkeypatch.setattr(row_sizes, "MAX_SIZE", MIB)
    tracemalloc.start()
    try:
        with storage.begin() as uow:
            write(uow)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < ROWS * len(DATA) / 2


def test_flush_of_mixed_sizes_gives_each_row_its_value(storage):
    sizes = [0, 600_000, 5, 600_000, 5, 5 * MIB, 5 * MIB, 5]
    create_files(storage, len(sizes))
    with storage.begin() as uow:
        for file, size in zip(uow.repository(VersionedFile).list(), sizes, strict=True):
            file.document = {"text": "x" * size}
    stored = storage.repository(VersionedFile).list()
    assert [(len(file.document["text"]), file.version) for file in stored] == [(size, 2) for size in sizes]


def test_invalid_value_among_large_documents_leaves_the_transaction_usable(storage):
    with storage.begin() as uow:
        files = [File(document={"a": "x" * 9 * MIB}), File(document={"a": float("nan")})]
        with pytest.raises(InvalidInputError, match=r"File\.document"):
            uow.repository(File).add_many(files)
        assert uow.repository(File).count() == 0


@pytest.mark.usefixtures("tiny_statements")
def test_divided_insert_gives_each_object_its_key(storage):
    added = storage.repository(File).add_many([File(text=str(number) * 100) for number in range(7)])
    assert [(file.id, file.text) for file in added] == [
        (file.id, file.text) for file in storage.repository(File).list()
    ]


@pytest.mark.usefixtures("tiny_statements")
@pytest.mark.parametrize("way", ["repository", "session"])
def test_insert_is_not_divided_if_a_row_refers_to_a_later_one(storage, way):
    rows = [{"id": number, "parent_id": 9, "text": "x" * 200} for number in range(10)]
    with storage.begin() as uow:
        if way == "repository":
            uow.repository(Folder).add_many([Folder(**row) for row in rows])
        else:
            uow.session.execute(sa.insert(Folder).returning(Folder.id), rows)
    assert storage.repository(Folder).count() == 10


@pytest.mark.usefixtures("tiny_statements")
def test_divided_direct_call_is_atomic(storage):
    storage.meshes.add(Mesh(name="4"))
    with pytest.raises(AlreadyExistsError):
        storage.meshes.add_many([Mesh(name=str(number), description="x" * 200) for number in range(5)])
    assert storage.meshes.count() == 1
    meshes = [Mesh(name=str(number), description=str(number) * 200) for number in range(5)]
    assert [mesh.description[0] for mesh in storage.meshes.put_many(meshes, by=[Mesh.name])] == [*"01234"]


@pytest.mark.usefixtures("tiny_statements")
def test_divided_put_many_stores_every_entry(storage):
    values = {key: {"text": key * 100} for key in "dbeac"}
    assert [entry.value for entry in storage.runtime_config.put_many(values, ttl=60)] == [*values.values()]
    assert [entry.state for entry in storage.node_states.put_many(values)] == [*values.values()]
    assert [entry.state for entry in storage.node_states.merge_many(values)] == [*values.values()]
    storage.routing_table.replace_all(values)
    assert storage.routing_table.all() == storage.runtime_config.all() == values


@pytest.mark.usefixtures("tiny_statements")
def test_divided_send_many_keeps_the_given_order(storage):
    content = bytes(100)
    assert storage.messages.send_many(build_messages("e", content)) == 1
    assert storage.messages.send_many(build_messages("dbefac", content), expires=60) == 5
    assert [delivery.message.id for delivery in storage.messages.claim("gw", limit=10)] == [*"edbfac"]
    with pytest.raises(AlreadyExistsError):
        storage.messages.send_many([*build_messages("ghij", content), *build_messages("a", b"other")])
    assert storage.messages.store_many(build_messages("fghij", content)) == 4


@pytest.mark.usefixtures("tiny_statements")
def test_divided_append_many_accepts_an_overlap_and_rejects_a_conflict(storage):
    log = storage.consensus_log
    entries = [(1, index, bytes(100) if index % 2 else {"a": "x" * 100}) for index in range(1, 10)]
    log.append_many(entries[:5])
    with pytest.raises(ConflictError):
        log.append_many([*entries[:4], (1, 5, b"other"), *entries[5:]])
    log.append_many(entries)
    assert [(entry.term, entry.index, entry.entry) for entry in log.range(1, 9)] == entries


@pytest.mark.heavy
@pytest.mark.timing
@pytest.mark.parametrize("size", [1, 5000])  # The larger rows fill the socket's buffer.
@pytest.mark.parametrize("way", ["flush", "executemany"])
def test_each_statement_of_a_pipeline_has_the_whole_time_limit(impatient, way, size):
    create_files(impatient, 200, "PERFORM pg_sleep(CASE WHEN new.id BETWEEN 30 AND 36 THEN 0.3 ELSE 0 END)")
    with impatient.begin() as uow:
        if way == "flush":
            edit_all(uow, data=bytes(size))
        else:
            execute_many(uow, 200, data=bytes(size))
    model = VersionedFile if way == "flush" else File
    assert impatient.repository(model).count(model.data == bytes(size)) == 200


@pytest.mark.heavy
@pytest.mark.timing
@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("way", ["flush", "executemany"])
def test_pipeline_times_out_if_the_server_is_silent(impatient, way, size):
    create_files(impatient, ROWS)

    def write(uow):
        files = uow.repository(VersionedFile).list()
        with frozen(uow.session.scalar(sa.text("SELECT pg_backend_pid()"))):
            if way == "executemany":
                execute_many(uow, data=bytes(size))
            for file in files:
                file.data = bytes(size)
            uow.session.flush()

    with pytest.raises(UnavailableError, match="did not respond"), impatient.begin() as uow:
        write(uow)


@pytest.mark.timing
def test_timeout_of_a_unit_of_work_ends_a_pipeline_that_makes_progress(storage):
    create_files(storage, ROWS, "PERFORM pg_sleep(0.2)")
    with pytest.raises(StorageTimeoutError), storage.begin(timeout=0.5) as uow:
        edit_all(uow, data=b"new")
    assert storage.repository(VersionedFile).count(VersionedFile.version == 2) == 0
