"""A lookup by a unique column has the same outcome in a batch, alone, and as a general query."""

import asyncio
from functools import partial
from typing import Any
from uuid import UUID

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import CITEXT
from sqlalchemy.orm import DeclarativeBase, Mapped, aliased, mapped_column, sessionmaker, with_loader_criteria

from mesh_storage import ConflictError, Mesh, MeshStorageError
from mesh_storage.aio import AsyncMeshStorage
from tests.support import batches, both_apis
from tests.support.batches import outcomes
from tests.support.helpers import executed, listening
from tests.telemetry.recorder import Recorder

always_batched = batches.always_batched
pytestmark = pytest.mark.usefixtures("always_batched")

ID = UUID(int=0xABC)


class Unconverted(sa.TypeDecorator[str]):
    impl, cache_ok = sa.String, True


class Lowered(sa.TypeDecorator[str]):
    impl, cache_ok = sa.String, True

    def process_bind_param(self, value: Any, _dialect: Any) -> str:
        return value and value.lower()


class Base(DeclarativeBase):
    pass


class Badge(Base):
    __tablename__ = "badges"
    __table_args__ = (
        sa.UniqueConstraint("site", "number"),
        sa.Index("partly", "alias", unique=True, postgresql_where=sa.text("id = 1")),
    )

    id: Mapped[int] = mapped_column(primary_key=True)
    digest: Mapped[bytes | None] = mapped_column("Hash", unique=True)
    number: Mapped[int | None] = mapped_column(unique=True, index=True)
    uuid: Mapped[UUID | None] = mapped_column(unique=True)
    uuid_text = mapped_column(sa.Uuid(as_uuid=False), unique=True)
    name = mapped_column(sa.String(5), unique=True)
    padded = mapped_column(sa.CHAR(5), unique=True)
    email = mapped_column(CITEXT, unique=True)
    collated = mapped_column(sa.String(collation="C"), unique=True)
    unconverted = mapped_column(Unconverted, unique=True)
    lowered = mapped_column(Lowered, unique=True)
    site: Mapped[str | None]
    alias: Mapped[str | None]


class Visitor(Badge):
    pass


@pytest.fixture(params=["sync", "asyncio"])
def open_storage(request, mesh_storage_url: str, raw):
    has_citext = raw.execute("SELECT 1 FROM pg_available_extensions WHERE name = 'citext'").fetchall()
    raw.execute("CREATE EXTENSION citext" if has_citext else "CREATE DOMAIN citext AS text")
    engine = sa.create_engine("postgresql+psycopg://", creator=lambda: type(raw).connect(mesh_storage_url))
    Base.metadata.create_all(engine)
    engine.dispose()
    with both_apis.opener(request.param) as opens:
        with opens(mesh_storage_url) as storage:
            texts = ("name", "padded", "email", "collated", "unconverted", "lowered", "site", "alias")
            badge = Badge(id=1, digest=b"\0\xff", number=1, uuid=ID, uuid_text=str(ID), **dict.fromkeys(texts, "ann"))
            storage.repository(Badge).add_many([badge, Badge(id=2, site="ann", alias="ann"), Badge(id=3, digest=b"")])
        yield partial(opens, mesh_storage_url, pool_size=1)


def describe(outcome: Any) -> Any:
    if isinstance(outcome, MeshStorageError):
        return type(outcome), str(outcome)
    return outcome and (type(outcome), {name: value for name, value in vars(outcome).items() if name[0] != "_"})


def run(call) -> Any:
    try:
        return describe(call())
    except MeshStorageError as error:
        return describe(error)


def check_batch(storage, criteria: list[Any], model: type = Badge) -> None:
    """Check that the lookups share one statement. A second criterion forces the general query for comparison."""
    repository = storage.repository(model)
    calls = [partial(method, criterion) for method in (repository.find, repository.get) for criterion in criteria]
    with executed() as statements:
        batched = [*map(describe, outcomes(storage, calls))]
    assert sum(f"FROM {model.__tablename__}" in statement for statement in statements) == 1
    assert batched[0] is not None
    assert batched == [run(partial(call, sa.true())) for call in calls]
    with storage.begin() as uow:
        assert batched[: len(criteria)] == [describe(uow.repository(model).find(criterion)) for criterion in criteria]


def test_known_and_unknown_values_share_one_statement(open_storage) -> None:
    texts = ["ann", "ANN", "", "NULL", '{é,"}']
    with open_storage() as storage:
        for attribute, values in (
            (Badge.digest, [b"\0\xff", b"", b"guess"]),
            (Badge.id, [1, 3, 9]),
            (Badge.number, [1, -1, 2**31 - 1]),
            (Badge.uuid, [ID, UUID(int=1)]),
            (Badge.uuid_text, [str(ID), str(UUID(int=1))]),
            *((text, texts) for text in (Badge.name, Badge.padded, Badge.collated, Badge.unconverted)),
        ):
            check_batch(storage, [attribute == value for value in values])
        check_batch(storage, [Visitor.name == "ann", Badge.name == "ann", Badge.__table__.c.name == "bob"], Visitor)
        storage.meshes.add(Mesh(name="lab"))
        check_batch(storage, [Mesh.name == "lab", Mesh.name == "Lab"], Mesh)


def test_server_compares_a_column_whose_type_differs_from_the_model(open_storage, raw) -> None:
    kinds = ["char(5)", "citext"]
    if raw.execute("SELECT 1 FROM pg_collation WHERE collname = 'und-x-icu'").fetchall():
        raw.execute("CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false)")
        kinds.append("text COLLATE caseless")
    for kind in kinds:
        raw.execute(f"ALTER TABLE badges ALTER name TYPE {kind}")
        with open_storage() as storage:
            check_batch(storage, [Badge.name == name for name in ("ann", "ANN", "ann ", "bob")])


def test_other_criteria_run_as_general_queries(open_storage) -> None:
    criteria = [
        *(Badge.digest == value for value in (None, "text", 1, bytearray(b""), b"x" * 70_000)),
        *(Badge.number == value for value in (True, 1.0, "1", 2**40, Badge.id)),
        *(Badge.name == value for value in ("ann   x", "\0", "\ud800", b"ann", sa.literal("ANN", Lowered))),
        *(Badge.uuid_text == value for value in ("guess", f"urn:uuid:{ID}")),
        *(attribute == "ann" for attribute in (Badge.site, Badge.alias, Mesh.name, aliased(Badge).name)),
        Badge.name == sa.bindparam("late", "bob", type_=Badge.name.type, callable_=lambda: "ann"),
        Badge.lowered == "ANN",
        Badge.email == "ANN",
        Badge.name != "ann",
    ]
    with open_storage() as storage, executed() as statements:
        for criterion in criteria:
            call = partial(storage.repository(Badge).find, criterion)
            assert run(call) == run(partial(call, sa.true()))
    assert not any("unnest" in statement for statement in statements)


@pytest.mark.parametrize("copies", [2, 5000])
def test_duplicates_fail_only_their_own_lookup(open_storage, raw, copies: int) -> None:
    raw.execute("ALTER TABLE badges DROP CONSTRAINT badges_name_key")
    raw.execute(f"INSERT INTO badges (id, name) SELECT -n, 'bob' FROM generate_series(1, {copies}) AS n")
    with open_storage() as storage:
        find = storage.repository(Badge).find
        bob, ann, eve = outcomes(storage, [partial(find, Badge.name == name) for name in ("bob", "ann", "eve")])
    assert (type(bob), ann.id, eve) == (ConflictError, 1, None)


def test_lookup_applies_a_session_filter_that_is_added_later(open_storage) -> None:
    def hide(execution) -> None:
        execution.statement = execution.statement.options(with_loader_criteria(Badge, Badge.id != 1))

    maker = sessionmaker()
    with open_storage(session_class=maker) as storage:
        assert storage.repository(Badge).find(Badge.name == "ann").id == 1
        sa.event.listen(maker, "do_orm_execute", hide)
        assert storage.repository(Badge).find(Badge.name == "ann") is None


def test_lookup_sees_a_deletion_at_once_and_keeps_its_name_in_telemetry(open_storage, raw) -> None:
    recorder = Recorder()
    with open_storage(telemetry=recorder.telemetry()) as storage:
        calls = [partial(storage.repository(Badge).find, Badge.digest == b"\0\xff")] * 2
        assert [badge.id for badge in outcomes(storage, calls)] == [1, 1]
        raw.execute("DELETE FROM badges")
        assert outcomes(storage, calls) == [None, None]
    assert recorder.by("db.client.operation.duration", "db.operation.name") == {"badges.find": 4}
    assert recorder.by("mesh_storage.batch.size", "db.operation.name") == {"badges.get": 2}


def test_burst_of_lookups_is_served_in_large_batches(mesh_storage_url) -> None:
    statements = []

    async def look_up():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            mesh = await storage.meshes.add(Mesh(name="office"))
            with listening("after_cursor_execute", lambda *_: statements.append(1)):
                found = await asyncio.gather(*(storage.meshes.get(mesh.id) for _ in range(3000)))
        assert {row.name for row in found} == {"office"}

    asyncio.run(look_up())
    assert len(statements) == 2
