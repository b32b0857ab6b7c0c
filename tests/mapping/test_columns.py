"""Tests that repositories read and write every column type and model feature as a Session does."""

import copy
import enum
import inspect
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from ipaddress import ip_address, ip_network
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import Mapped, composite, mapped_column, reconstructor

from mesh_storage import ConflictError, InvalidInputError, MeshStorage, NotFoundError, UnitOfWork
from mesh_storage.models import Base
from mesh_storage.testing import Databases
from tests.mapping.test_listings import paged


class Kinds(Base):
    __abstract__ = True

    metadata = sa.MetaData()


class Colour(enum.Enum):
    RED = "r"
    BLUE = "b"


class Reversed(sa.TypeDecorator[str]):
    impl = sa.String(5)
    cache_ok = True

    def process_bind_param(self, value: str | None, dialect: Any) -> str | None:  # noqa: ARG002 - required signature
        return value and value[::-1]

    process_result_value = process_bind_param


class Encoded(sa.TypeDecorator[str]):
    """A string type that SQL expressions transform on write and on read."""

    impl = sa.Text
    cache_ok = True

    def bind_expression(self, bindparam: Any) -> Any:
        return sa.func.reverse(bindparam)

    def column_expression(self, column: Any) -> Any:
        return sa.func.reverse(column)


def ranges(single: Any, multiple: Any, low: Any, middle: Any, high: Any) -> dict[str, tuple[Any, ...]]:
    one, other = pg.Range(low, middle), pg.Range(middle, high)
    return {single.__name__: (single(), one, other), multiple.__name__: (multiple(), [one], [other])}


DAYS = [datetime(2026, 1, day, 3, 4, 5, 6, tzinfo=UTC) for day in (1, 2, 3)]
NAIVE = [each.replace(tzinfo=None) for each in DAYS]
IDS = [uuid.UUID(int=number) for number in (1, 2)]
# Each entry has a column type and two values in ascending order.
KINDS: dict[str, tuple[Any, ...]] = {
    "text": (pg.TEXT(), "", 'a"\\{,} NULL %s'),
    "varchar": (pg.VARCHAR(3), "abc", "äöü"),
    "char": (pg.CHAR(2), "ab", "cd"),
    "smallint": (pg.SMALLINT(), -(2**15), 3),
    "integer": (pg.INTEGER(), -5, 2**31 - 1),
    "bigint": (pg.BIGINT(), -(2**63), 0),
    "numeric": (pg.NUMERIC(10, 2), Decimal("-1.50"), Decimal("2.00")),
    "numeric as float": (sa.Numeric(asdecimal=False), 0.1, 2.5),
    "float": (pg.FLOAT(), 0.1 + 0.2, float("inf")),
    "real": (pg.REAL(), 0.1, 0.2),
    "double": (pg.DOUBLE_PRECISION(), -2.5, 1e300),
    "boolean": (pg.BOOLEAN(), False, True),
    "bytea": (pg.BYTEA(), b"", b"\0\xff"),
    "date": (pg.DATE(), date(1, 1, 1), date(2026, 1, 2)),
    "time": (pg.TIME(), time(3, 4), time(5, 6, 7, 8)),
    "timetz": (pg.TIME(timezone=True), time(3, tzinfo=UTC), time(4, tzinfo=UTC)),
    "timestamp": (pg.TIMESTAMP(), *NAIVE[:2]),
    "timestamptz": (pg.TIMESTAMP(timezone=True), *DAYS[:2]),
    "interval": (pg.INTERVAL(), timedelta(days=-1, microseconds=1), timedelta(hours=30)),
    "generic interval": (sa.Interval(), timedelta(0), timedelta(hours=3)),
    "uuid": (pg.UUID(), *IDS),
    "uuid as text": (sa.Uuid(as_uuid=False), *map(str, IDS)),
    "enum": (pg.ENUM(Colour, name="colour"), Colour.RED, Colour.BLUE),
    "enum as text": (sa.Enum(Colour, native_enum=False), Colour.BLUE, Colour.RED),
    "json": (pg.JSON(), {"a": [1]}, "text"),
    "jsonb": (pg.JSONB(), {"a": 1e20}, {"a": 1e21}),
    "jsonpath": (pg.JSONPATH(), '$."a"', '$."b"'),
    "texts": (pg.ARRAY(sa.Text), [], ["a", None, '"{,}\\']),
    "short texts": (sa.ARRAY(sa.String(2)), ["a"], ["ab"]),
    "matrix": (pg.ARRAY(sa.Integer, dimensions=2), [[1], [2]], [[3, 4]]),
    "enums": (pg.ARRAY(pg.ENUM(Colour, name="colours")), [Colour.RED], [Colour.BLUE, Colour.RED]),
    "uuids": (pg.ARRAY(pg.UUID()), IDS[:1], IDS),
    "documents": (pg.ARRAY(pg.JSONB(), dimensions=1), [{"a": 1}], [{"a": 2}]),
    "inet": (pg.INET(), ip_address("10.0.0.1"), ip_address("::1")),
    "cidr": (pg.CIDR(), ip_network("10.0.0.0/8"), ip_network("11.0.0.0/8")),
    "macaddr": (pg.MACADDR(), "08:00:2b:01:02:03", "08:00:2b:01:02:04"),
    "macaddr8": (pg.MACADDR8(), "08:00:2b:01:02:03:04:05", "08:00:2b:01:02:03:04:06"),
    "money": (pg.MONEY(), "$1.50", "$1,000.00"),
    "bit": (pg.BIT(3), "010", "101"),
    "oid": (pg.OID(), 1, 2**32 - 1),
    "regclass": (pg.REGCLASS(), "pg_class", "nodes"),
    "regconfig": (pg.REGCONFIG(), "simple", "english"),
    "tsvector": (pg.TSVECTOR(), "'a'", "'b' 'c'"),
    "tsquery": (pg.TSQUERY(), "'a'", "'b' & 'c'"),
    "domain": (pg.DOMAIN("short", sa.String(3)), "a", "b"),
    "citext": (pg.CITEXT(), "a", "B"),
    "hstore": (pg.HSTORE(), {"a": None}, {"b": '"'}),
    "decorated": (Reversed(), "ba", "ab"),
    "encoded": (Encoded(), "ba", "ab"),
    "pickle": (sa.PickleType(), (1,), (2,)),
    **ranges(pg.INT4RANGE, pg.INT4MULTIRANGE, 1, 3, 5),
    **ranges(pg.INT8RANGE, pg.INT8MULTIRANGE, 1, 2**40, 2**41),
    **ranges(pg.NUMRANGE, pg.NUMMULTIRANGE, *map(Decimal, ("0.1", "0.2", "3"))),
    **ranges(pg.DATERANGE, pg.DATEMULTIRANGE, *(each.date() for each in DAYS)),
    **ranges(pg.TSRANGE, pg.TSMULTIRANGE, *NAIVE),
    **ranges(pg.TSTZRANGE, pg.TSTZMULTIRANGE, *DAYS),
}
WITHOUT_ORDER = ("json", "hstore", "jsonpath", "regclass", "regconfig")
WITHOUT_CRITERIA = ("money", "domain")
"""Types for which SQLAlchemy emits a warning when they are used in a comparison."""
EXTENSIONS = ("citext", "hstore")
MODELS: dict[str, Any] = {
    name: type(
        f"Kind{number}",
        (Kinds,),
        {
            "__tablename__": f"kind_{number}",
            "id": mapped_column(sa.Integer, primary_key=True),
            "x": mapped_column(kind),
        },
    )
    for number, (name, (kind, *_)) in enumerate(KINDS.items())
}


@pytest.fixture(scope="module")
def shared(mesh_storage_databases: Databases) -> Iterator[MeshStorage]:
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        yield storage


@pytest.fixture
def uow(shared: MeshStorage) -> Iterator[UnitOfWork]:
    with shared.unit_of_work() as unit:
        yield unit


def create(uow: UnitOfWork, model: Any) -> Any:
    model.__table__.create(uow.session.connection(), checkfirst=True)
    return uow.repository(model)


def test_column_tests_cover_every_sqlalchemy_postgresql_type() -> None:
    types = {each for each in vars(pg).values() if inspect.isclass(each) and issubclass(each, sa.types.TypeEngine)}
    untried = {each.__name__ for each in types if not any(isinstance(kind, each) for kind, *_ in KINDS.values())}
    assert untried == set()


@pytest.mark.parametrize("name", KINDS)
def test_repository_writes_reads_filters_and_sorts_every_column_type(uow: UnitOfWork, name: str) -> None:
    if name in EXTENSIONS:
        if not uow.session.scalar(sa.text(f"SELECT count(*) FROM pg_available_extensions WHERE name = '{name}'")):
            pytest.skip("this server lacks the extension; that of make test-matrix has it")
        uow.session.execute(sa.text(f"CREATE EXTENSION {name}"))
    model, (_, one, other) = MODELS[name], KINDS[name]
    rows = create(uow, model)
    rows.add(model(x=one))
    unset = {"x": sa.null()} if name == "jsonpath" else {}  # SQLAlchemy would send an omitted path as '{}'.
    rows.add_many([model(x=other), model(**unset), model(x=one)])
    rows.add_many([model(**unset), model(**unset)])
    rows.put_many([model(id=4, x=other), model(id=2, x=other), model(id=7, x=one)])
    rows.update(model(id=5, x=one))
    expected = [one, other, None, other, one, None, one]
    uow.session.expunge_all()
    by_session = list(uow.session.scalars(sa.select(model.x).order_by(model.id)))
    assert [each.x for each in rows.stream()] == by_session == expected
    assert (type(rows.get(1).x), type(rows.put(model(id=1)).x)) == (type(by_session[0]),) * 2
    if name not in WITHOUT_ORDER:
        assert [each.id for each in paged(rows, order_by=model.x, limit=1)] == [1, 5, 7, 2, 4, 3, 6]
        for criterion in (model.x == other, model.x.in_([one])) if name not in WITHOUT_CRITERIA else ():
            try:
                with uow.savepoint():
                    counted = uow.session.scalar(sa.select(sa.func.count()).select_from(model).where(criterion))
            except sa.exc.StatementError:
                continue  # SQLAlchemy does not support this comparison for this type.
            assert rows.count(criterion) == counted
    entity = rows.get(2)
    entity.x = copy.deepcopy(entity.x)  # An equal value is compared more closely, also if it is not JSON.
    assert rows.update(entity).x == other


class ByUuid(sa.TypeDecorator):
    impl = pg.JSONB
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return {str(key): member for key, member in value.items()}

    def process_result_value(self, value, _dialect):
        return {uuid.UUID(key): member for key, member in value.items()}


class Keyed(Kinds):
    __tablename__ = "keyed"

    id = mapped_column(sa.Integer, primary_key=True)
    x = mapped_column(ByUuid)


def test_equal_document_whose_keys_are_not_json_can_be_assigned(uow):
    rows = create(uow, Keyed)
    entity = rows.add(Keyed(x={IDS[0]: 1}))
    entity.x = {IDS[0]: True}
    rows.update(entity)
    uow.session.expunge_all()
    assert rows.get(1).x[IDS[0]] is True


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *[("varchar", "abc "), ("decorated", "123456"), ("smallint", 2**15), ("integer", 1.5), ("boolean", 1)],
        *[("numeric", Decimal("0.001")), ("numeric", "1"), ("float", float("nan")), ("date", DAYS[0])],
        *[("timestamp", DAYS[0]), ("timestamptz", NAIVE[0]), ("timetz", time(3)), ("uuid", "x"), ("interval", 3)],
        *[("enum", "GREEN"), ("enum as text", "r"), ("texts", "abc"), ("texts", ["\0"]), ("jsonb", {1: 2})],
        *[("inet", object()), ("short texts", ["abc"]), ("bit", "1010"), ("bit", "1"), ("domain", "abcd")],
    ],
)
def test_repository_rejects_values_that_would_not_round_trip(uow: UnitOfWork, name: str, value: Any) -> None:
    model = MODELS[name]
    rows = create(uow, model)
    for write in (rows.add, rows.put, lambda each: rows.add_many([model(), each])):
        with pytest.raises(InvalidInputError) as error, uow.savepoint():
            write(model(x=value))
        assert error.value.field == f"{model.__name__}.x"


@dataclass
class Point:
    x: int
    y: int


class Declared(Kinds):
    __tablename__ = "declared"

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default=uuid.uuid4)
    number: Mapped[int] = mapped_column(sa.Sequence("numbers", start=7))
    counted: Mapped[int] = mapped_column(sa.Identity(always=True))
    name: Mapped[str] = mapped_column(default=sa.func.upper("a"))
    slug: Mapped[str] = mapped_column(default=lambda row: str(row.get_current_parameters().get("name")).lower())
    twice: Mapped[int] = mapped_column(sa.Computed("number * 2", persisted=True))
    touched: Mapped[str | None] = mapped_column(onupdate=lambda: "yes")
    edits: Mapped[int] = mapped_column(default=0, onupdate=sa.literal_column("edits") + 1)
    large: Mapped[str] = mapped_column(default="large", deferred=True)
    notes: Mapped[dict[str, Any]] = mapped_column(MutableDict.as_mutable(pg.JSONB()), default=dict)
    place: Mapped[Point] = composite(mapped_column("x"), mapped_column("y"))
    tag: Mapped[str] = mapped_column()

    __mapper_args__ = {"version_id_col": tag, "version_id_generator": lambda _: uuid.uuid4().hex}  # noqa: RUF012

    @reconstructor
    def note(self) -> None:
        self.was_loaded = True


def test_repository_honors_defaults_versions_composites_and_mutable_types(uow: UnitOfWork) -> None:
    rows = create(uow, Declared)
    first, second = rows.add_many([Declared(place=Point(1, 2)), Declared(name="B", number=1, place=Point(0, 0))])
    assert [(each.number, each.counted, each.name, each.twice) for each in (first, second)] == [
        (7, 1, "A", 14),
        (1, 2, "B", 2),
    ]
    uow.session.expunge(second)
    read = rows.get(second.id)
    assert (read.slug, read.large, read.place, read.was_loaded) == ("b", "large", Point(0, 0), True)
    assert type(read.notes) is type(second.notes) is MutableDict
    read.number, read.place, read.notes["k"] = 3, Point(5, 6), 1
    rows.update(read)
    assert (read.twice, read.touched, read.edits, read.tag != second.tag) == (6, "yes", 1, True)
    assert rows.get(Declared.place == Point(5, 6)).notes == {"k": 1}
    second.number = 4
    with pytest.raises(ConflictError):
        rows.update(second)
    uow.session.expunge(first)
    put = rows.put(Declared(id=first.id, number=9))
    assert (put.twice, put.touched, put.edits, put.tag != first.tag) == (18, "yes", 1, True)


class Animal(Kinds):
    __tablename__ = "animals"
    __mapper_args__ = {"polymorphic_on": "kind"}  # noqa: RUF012

    id: Mapped[int] = mapped_column(primary_key=True)
    kind: Mapped[str]


class Cat(Animal):
    __mapper_args__ = {"polymorphic_identity": "cat"}  # noqa: RUF012


class Dog(Animal):
    __mapper_args__ = {"polymorphic_identity": "dog"}  # noqa: RUF012


class Bird(Animal):
    __tablename__ = "birds"
    __mapper_args__ = {"polymorphic_identity": "bird"}  # noqa: RUF012

    id: Mapped[int] = mapped_column(sa.ForeignKey(Animal.id), primary_key=True)


def test_single_table_inheritance_repositories_see_only_rows_of_their_class(uow: UnitOfWork) -> None:
    cats, dogs = create(uow, Cat), uow.repository(Dog)
    cat, dog = cats.add(Cat()), dogs.add(Dog())
    assert ([each.id for each in cats.stream()], cats.find(dog.id), dogs.count()) == ([cat.id], None, 1)
    with pytest.raises(NotFoundError):
        cats.update(Cat(id=dog.id))
    with pytest.raises(InvalidInputError, match="shares its table"):
        uow.changes.since(None, [Cat])
    assert (cats.delete_many(sa.true()), dogs.count()) == (1, 1)
    bird = create(uow, Bird).add(Bird())
    assert [(type(each), each.id) for each in uow.repository(Animal).stream()] == [(Dog, dog.id), (Bird, bird.id)]


class Odd(Kinds):
    __tablename__ = "odd"
    __table_args__ = (sa.UniqueConstraint("place", deferrable=True),)

    id: Mapped[int] = mapped_column(primary_key=True)
    place: Mapped[int | None]
    document: Mapped[Any] = mapped_column(pg.JSONB, server_default="{}")
    tags: Mapped[list[str]] = mapped_column(pg.ARRAY(sa.Text), server_default="{}")
    flag: Mapped[bool] = mapped_column(server_default="false")
    seen: Mapped[int | None] = mapped_column(onupdate=sa.literal_column("0"))
    version: Mapped[int] = mapped_column()

    __mapper_args__ = {"version_id_col": version, "version_id_generator": lambda old: 0 if old is None else old + 2}  # noqa: RUF012


def test_repository_supports_server_defaults_deferrable_constraints_and_version_generators(uow: UnitOfWork) -> None:
    rows = create(uow, Odd)
    _, bare = rows.add_many([Odd(id=1, document=[1], tags=["a"], flag=True), Odd(id=2)])
    assert (bare.document, bare.tags, bare.flag, bare.version) == ({}, [], False, 0)
    bare.place = 2
    assert rows.update(bare).version == 2
    assert [(each.seen, each.version) for each in rows.put_many([Odd(id=2, seen=7), Odd(id=3)])] == [(7, 4), (None, 0)]


@pytest.mark.parametrize(("name", "other"), [("numeric", Decimal("1.995")), ("decorated", "?ab   "), ("char", "cde")])
def test_in_filter_values_are_not_truncated_or_rounded_to_column_type(uow: UnitOfWork, name: str, other: Any) -> None:
    model = MODELS[name]
    rows = create(uow, model)
    rows.add(model(x=KINDS[name][2]))
    assert rows.delete_many(model.x.in_([other])) == 0


class Ticket(Kinds):
    __tablename__ = "tickets"

    id: Mapped[int] = mapped_column(primary_key=True)


def test_repository_supports_model_with_only_primary_key_column(uow: UnitOfWork) -> None:
    tickets = create(uow, Ticket)
    assert [each.id for each in (tickets.add(Ticket()), *tickets.add_many([Ticket(), Ticket()]))] == [1, 2, 3]
    assert tickets.update(tickets.put(Ticket(id=2))).id == tickets.get(2).id == 2


class Voucher(Kinds):
    __tablename__ = "vouchers"

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default=uuid.uuid4)


def test_delete_by_uuid_string_removes_object_from_session(uow: UnitOfWork) -> None:
    vouchers = create(uow, Voucher)
    key = vouchers.add(Voucher()).id
    held = uow.session.get(Voucher, key)
    vouchers.delete(str(key))
    assert (held in uow.session, uow.session.get(Voucher, key)) == (False, None)
