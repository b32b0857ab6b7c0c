"""Each constructor option of each SQLAlchemy type behaves in a repository as it does in a plain Session."""

import inspect
from datetime import timedelta
from decimal import Decimal
from uuid import UUID

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import postgresql as pg

from mesh_storage._mapping import column_codecs
from tests.mapping import test_session_equivalence
from tests.mapping.test_columns import KINDS, Colour
from tests.mapping.test_session_equivalence import TABLE_NAMES, BySession

storage = test_session_equivalence.storage

IDS = [UUID(f"{digit}a1b2c3d-1111-4222-8333-444455556666") for digit in "0f"]
DECIMALS = [Decimal("1.5"), Decimal("-20.25")]
SPANS = [timedelta(seconds=1, microseconds=123456), timedelta(days=400, hours=3)]
COLOURS = [Colour.RED, Colour.BLUE]
COLLATIONS = [{"collation": "C"}, {"collation": "C", "collation_schema": "pg_catalog"}]
ENUM_OPTIONS = [
    *({"values_callable": lambda kind: [f"the {member.name}" for member in kind]}, {"validate_strings": True}),
    *(
        {"omit_aliases": False},
        {"sort_key_function": str},
        {"schema": "public"},
        {"quote": True},
        {"create_type": True},
        {"metadata": None},
    ),
]
ARRAY_OPTIONS = [{"as_tuple": True}, {"dimensions": 1}, {"zero_indexes": True}]
DOMAIN_OPTIONS = [{"default": "z"}, {"check": "VALUE <> ''", "constraint_name": "filled"}, {"not_null": True}]
FAMILIES = [
    ((sa.String, sa.Unicode, sa.VARCHAR, sa.Text, sa.UnicodeText), COLLATIONS, ["a ", "B"]),
    ((sa.String, sa.Unicode, sa.CHAR, sa.NCHAR), [{"length": 4}], ["a ", "Bäcd"]),
    ((sa.CHAR,), [{}], ["a", "b"]),
    ((sa.LargeBinary, pg.BYTEA), [{"length": 1}], [b"\0", b"abc"]),
    ((sa.Boolean,), [{"create_constraint": True, "name": "flag"}], [False, True]),
    ((sa.Uuid,), [{"native_uuid": False}], IDS),
    ((sa.Uuid,), [{"native_uuid": False, "as_uuid": False}], [*map(str, IDS)]),
    ((sa.Uuid, sa.UUID), [{"as_uuid": False}], [*map(str, IDS)]),
    ((sa.Numeric, sa.DECIMAL), [{"precision": 6, "scale": 3}, {"scale": 2}, {"decimal_return_scale": 1}], DECIMALS),
    ((sa.Numeric,), [{"precision": 4}, {"precision": 4, "scale": -1}], [Decimal(10), Decimal(20)]),
    ((sa.Numeric,), [{"asdecimal": False}, {"asdecimal": False, "precision": 5, "scale": 2}], [0.25, 2.5]),
    ((sa.Float, sa.Double, sa.REAL), [{"precision": 10}, {"precision": 53}], [0.25, 2.5]),
    ((sa.Float, sa.Double, sa.REAL), [{"asdecimal": True}, {"asdecimal": True, "decimal_return_scale": 2}], DECIMALS),
    ((sa.DateTime, sa.TIMESTAMP), [{"timezone": True}], KINDS["timestamptz"][1:]),
    ((sa.Time, sa.TIME), [{"timezone": True}], KINDS["timetz"][1:]),
    ((pg.TIMESTAMP,), [{"precision": 0}], [value.replace(microsecond=600_000) for value in KINDS["timestamp"][1:]]),
    ((pg.TIME,), [{"precision": 2}], KINDS["time"][1:]),
    ((sa.Interval,), [{"native": False}, {"second_precision": 2}, {"day_precision": 2}], SPANS),
    ((pg.INTERVAL,), [{"precision": 1}, {"fields": "DAY"}, {"fields": "MINUTE TO SECOND"}], SPANS),
    ((sa.JSON, pg.JSON, pg.JSONB), [{}, {"none_as_null": True}], [{"a": None}, None]),
    ((pg.JSON, pg.JSONB), [{"astext_type": sa.String(2)}], [{"a": "long"}, "text"]),
    ((pg.HSTORE,), [{"text_type": sa.String(2)}], [{"a": "long"}, {}]),
    ((pg.BIT,), [{"length": 3}, {"varying": True}, {"length": 5, "varying": True}], ["010", "101"]),
    ((sa.Enum, pg.ENUM), ENUM_OPTIONS, COLOURS),
    ((sa.Enum,), [{"native_enum": False, **more} for more in ({"length": 20}, {"create_constraint": True})], COLOURS),
    ((sa.ARRAY, pg.ARRAY), ARRAY_OPTIONS, [[1, None], []]),
    ((pg.DOMAIN,), [*DOMAIN_OPTIONS, *COLLATIONS], ["a", "B"]),
    ((sa.PickleType,), [{"protocol": 2}, {"comparator": tuple.__eq__}, {"impl": pg.BYTEA}], [(1,), (2,)]),
]
REQUIRED = {
    sa.Enum: [Colour],
    pg.ENUM: [Colour],
    sa.ARRAY: [sa.Integer],
    pg.ARRAY: [sa.Integer],
    pg.DOMAIN: ["word", sa.Text],
}
UNSUPPORTED = {
    "key": {
        sa.JSON,
        pg.JSON,
        pg.JSONB,
        pg.HSTORE,
        sa.ARRAY,
        pg.ARRAY,
        pg.DOMAIN,
        pg.TIME,
        pg.TIMESTAMP,
        (sa.Interval, "second_precision"),
    },
    "array": {sa.ARRAY, pg.ARRAY, (sa.Enum, "native_enum", "create_constraint")},
    "column": set(),
    "decorated": set(),
}
"""The types, alone or with their options, that fail in each use with a plain Session."""
HAS_HSTORE = "SELECT true FROM pg_available_extensions WHERE name = 'hstore'"
CASES = [
    pytest.param(kind, options, values, use, id="-".join([kind.__name__, *options, use]))
    for kinds, choices, values in FAMILIES
    for kind in kinds
    for options in choices
    if "collation_schema" not in options or "collation_schema" in inspect.signature(kind).parameters
    for use, unsupported in UNSUPPORTED.items()
    if unsupported.isdisjoint([kind, (kind, *options)])
]


def observe(storage, column_type, values, *, is_key, by_session):
    """Write the values with each kind of statement, and return the stored and the loaded values."""

    class Base(orm.DeclarativeBase):
        pass

    class Model(Base):
        __tablename__ = next(TABLE_NAMES)
        id = orm.mapped_column(sa.Integer, primary_key=True)
        x = orm.mapped_column(column_type, primary_key=is_key)

    one, other = values
    with storage.unit_of_work() as uow:
        connection = uow.session.connection()
        if "HSTORE" in column_type.compile(connection.dialect):
            connection.exec_driver_sql("CREATE EXTENSION hstore")
        Base.metadata.create_all(connection)
        rows = BySession(connection, Model) if by_session else uow.repository(Model)
        rows.add_many([Model(id=1, x=one)])
        rows.add_many([Model(id=2, x=other), Model(id=3, x=one)])
        rows.put(Model(id=4, x=other or one))
        if is_key:
            rows.delete((3, one))
            assert rows.find((2, other)).id == 2
        else:
            changed = rows.find(3)
            changed.x = other
            rows.update(changed)
        stored = (
            connection.exec_driver_sql(f"SELECT to_jsonb(x)::text FROM {Model.__tablename__} ORDER BY id")
            .scalars()
            .all()
        )
        uow.session.expunge_all()
        return stored, [repr(row.x) for row in rows.list()]


@pytest.mark.parametrize(("kind", "options", "values", "use"), CASES)
def test_option_matches_plain_session(storage, kind, options, values, use, request):
    def run(*, by_session):
        column_type = kind(*REQUIRED.get(kind, ()), **options)
        if use == "array":
            return observe(storage, pg.ARRAY(column_type), [values[:1], values], is_key=False, by_session=by_session)
        if use == "decorated":
            column_type = type("Decorated", (sa.TypeDecorator,), {"impl": column_type, "cache_ok": True})()
        return observe(storage, column_type, values, is_key=use == "key", by_session=by_session)

    if kind is pg.HSTORE and not storage.run(lambda uow: uow.session.scalar(sa.text(HAS_HSTORE))):
        pytest.skip("this server lacks the extension; that of make test-matrix has it")
    if kind is pg.HSTORE and use == "array":
        request.applymarker(pytest.mark.xfail(raises=ValueError, reason="see docs/model-guarantees.md#statements"))
    assert run(by_session=False) == run(by_session=True)


def test_fast_path_allows_only_tested_options():
    assert {name for _, choices, _ in FAMILIES for options in choices for name in options} >= column_codecs._OPTIONS
    assert not column_codecs.has_fast_type(sa.Uuid(native_uuid=False))
