"""Repositories on tables with deferrable constraints, loosely compared keys, and names that the library also uses."""

import enum
import math
import uuid
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import postgresql as pg
from sqlalchemy.orm import DeclarativeBase, Mapped, aliased, foreign, mapped_column, reconstructor, relationship, remote

from mesh_storage import AlreadyExistsError, ConflictError, InvalidInputError, MeshStorage, NotFoundError, schema
from mesh_storage._postgres.adapters.prepared import MAX_PREPARED
from mesh_storage.models import Base
from tests.mapping.conftest import observed_sessions
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.support.helpers import at_once, executed, listed, refused


class Unusual(Base):
    __abstract__ = True
    metadata = sa.MetaData()


class Seat(Unusual):
    __tablename__ = "50% of seats"
    id: Mapped[int] = mapped_column(primary_key=True)
    rank: Mapped[int]
    owner: Mapped[str] = mapped_column(default="")
    __table_args__ = (sa.UniqueConstraint("rank", name="seat_rank"),)


class Channel(Unusual):
    __tablename__ = "channels"
    id: Mapped[int] = mapped_column(primary_key=True)
    mhz: Mapped[Decimal | None] = mapped_column(sa.Numeric(10, 2), unique=True)
    address: Mapped[str | None] = mapped_column(pg.INET, unique=True)
    code: Mapped[str | None] = mapped_column(sa.CHAR(4), unique=True)
    gateway: Mapped[str | None] = mapped_column(pg.INET)
    network: Mapped[str | None] = mapped_column(pg.CIDR)
    mac: Mapped[str | None] = mapped_column(pg.MACADDR)
    peers: Mapped[list[str] | None] = mapped_column(pg.ARRAY(pg.INET))
    band: Mapped[pg.Range[int] | None] = mapped_column(pg.INT4RANGE)
    note: Mapped[str] = mapped_column(default="")


class Input(Unusual):
    __tablename__ = "input"
    id: Mapped[int] = mapped_column(primary_key=True)
    place: Mapped[str] = mapped_column(default="hall")
    key: Mapped[int] = mapped_column(default=0)
    number: Mapped[int] = mapped_column(default=0)
    value_1: Mapped[int] = mapped_column(default=0)
    value: Mapped[int] = mapped_column(default=0, onupdate=sa.column("value") + 1)


class Token(Unusual):
    __tablename__ = "tokens"
    id: Mapped[uuid.UUID] = mapped_column(primary_key=True, default=uuid.uuid4)
    floor: Mapped[int] = mapped_column(default=0)
    seen: Mapped[datetime | None]


class Phase(enum.Enum):
    new = 1
    old = 2


class Rollout(Unusual):
    __tablename__ = "rollouts"
    id: Mapped[int] = mapped_column(primary_key=True)
    phase: Mapped[Phase] = mapped_column(sa.Enum(Phase, name="phase"))


class Slug(sa.types.UserDefinedType):
    cache_ok = True

    def get_col_spec(self):
        return "text"


class Article(Unusual):
    __tablename__ = "articles"
    slug: Mapped[str] = mapped_column(Slug, primary_key=True)
    rank: Mapped[int]
    __table_args__ = (sa.UniqueConstraint("rank", deferrable=True, initially="DEFERRED"),)


class Lowercase(sa.TypeDecorator):
    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value, _):
        return value.lower()


class Ticket(Unusual):
    __tablename__ = "tickets"
    code: Mapped[str] = mapped_column(Lowercase, primary_key=True, default=lambda: uuid.uuid4().hex)


class Port(Unusual):
    __tablename__ = "ports"
    mac: Mapped[str] = mapped_column(pg.MACADDR, primary_key=True)


class Country(Unusual):
    __tablename__ = "countries"
    code: Mapped[str] = mapped_column(sa.CHAR(3), primary_key=True)
    edition: Mapped[int] = mapped_column(default=1)
    __mapper_args__ = {"version_id_col": edition, "version_id_generator": False}  # noqa: RUF012


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, lambda op: Unusual.metadata.create_all(op.get_bind()))
        yield made


@pytest.fixture(params=["sync", "asyncio"])
def storage(request, url, raw, monkeypatch):
    monkeypatch.setattr("mesh_storage._postgres.adapters.prepared.PLAN_LIFE_S", math.inf)
    for table in Unusual.metadata.tables:
        raw.execute(f'DELETE FROM "{table}"')
    with opener(request.param) as opens, opens(url) as opened:
        yield opened


@pytest.fixture(params=["DEFERRABLE", "INITIALLY DEFERRED"])
def deferrable(request, storage, raw):  # noqa: ARG001 - empties the table first
    """Make the unique constraint deferrable in the database without declaring that in the model."""
    raw.execute(
        f'ALTER TABLE "50% of seats" DROP CONSTRAINT seat_rank, ADD CONSTRAINT seat_rank UNIQUE (rank) {request.param}'
    )


@pytest.mark.usefixtures("deferrable")
def test_put_works_with_deferrable_unique_constraint(storage):
    with storage.begin() as uow:
        seats = uow.repository(Seat)
        first = seats.put(Seat(rank=1, owner="a"), by=[Seat.rank])
        again, new = seats.put_many([Seat(rank=1, owner="b"), Seat(rank=2)], by=[Seat.rank])
        assert (again.id, seats.get(first.id).owner) == (first.id, "b")
        uow.session.execute(sa.text("SET CONSTRAINTS ALL DEFERRED"))
        seats.put_many([Seat(id=first.id, rank=2), Seat(id=new.id, rank=1), Seat(id=-1, rank=3)])
        assert [each.id for each in seats.stream(order_by=Seat.rank)] == [new.id, first.id, -1]
    with pytest.raises(AlreadyExistsError):
        storage.run(lambda uow: uow.repository(Seat).put(Seat(id=-2, rank=3)))


def test_concurrent_puts_by_deferred_key_return_same_rows(storage):
    def put():
        articles = [Article(slug=uuid.uuid4().hex, rank=rank) for rank in ranks]
        return [article.slug for article in storage.repository(Article).put_many(articles, by=[Article.rank])]

    for start in range(0, 50, 5):
        ranks = range(start, start + 5)
        assert len(set(map(tuple, at_once(4, put)))) == 1


@pytest.mark.usefixtures("deferrable")
@pytest.mark.parametrize("by", [None, [Seat.rank]], ids=["primary key", "deferrable key"])
def test_puts_of_different_keys_do_not_block_each_other(storage, by):
    with storage.begin(timeout=20) as one, storage.begin(timeout=20) as other:
        for uow, first in ((one, 0), (other, 100)):
            uow.repository(Seat).put_many([Seat(id=n, rank=n) for n in range(first, first + 100)], by=by)
    assert (
        storage.run(lambda uow: len(uow.repository(Seat).put_many([Seat(id=n, rank=n) for n in range(600)], by=by)))
        == 600
    )


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(
    ("name", "spellings"),
    [
        ("mhz", (Decimal("868.1"), Decimal("868.10"))),
        ("mhz", (868, 868.0)),
        ("mhz", (Decimal("-0"), 0)),
        ("address", ("10.0.0.1", "10.0.0.1/32")),
        ("code", ("ab", "ab ")),
    ],
)
def test_put_many_rejects_keys_that_postgres_considers_equal(storage, name, spellings, exists):
    if exists:
        storage.run(lambda uow: uow.repository(Channel).add(Channel(**{name: spellings[0]})))
    twins = [Channel(**{name: key}, note=note) for key, note in zip(spellings, "ab", strict=True)]
    # Only the server knows that these spellings are equal.
    is_unnoticed = name == "address" and not exists
    with pytest.raises(AlreadyExistsError) if is_unnoticed else refused("entities"), storage.begin() as uow:
        uow.repository(Channel).put_many(twins, by=[getattr(Channel, name)])
    assert storage.run(lambda uow: [each.note for each in uow.repository(Channel).stream()]) == [""] * exists


@pytest.mark.parametrize("call", ["add", "add_many", "put", "update"])
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("address", "s3cret"),
        ("gateway", "10.0.0.1/99"),
        ("network", "10.0.0.1/8"),
        ("mac", "s3cret"),
        ("peers", ["10.0.0.1", "s3cret"]),
        ("band", pg.Range(5, 1)),
        ("mhz", 10**8),
    ],
)
def test_error_for_value_rejected_by_server_names_column_not_value(uow, call, name, value):
    channels = uow.repository(Channel)
    valid = {"address": "10.0.0.1", "gateway": "10.0.0.1", "mac": "08:00:2b:01:02:03", "mhz": 1, "note": "s3cret"}
    channel = channels.add(Channel(**valid)) if call in ("put", "update") else Channel(**valid)
    setattr(channel, name, value)
    with refused(f"Channel.{name}") as error:
        getattr(channels, call)([Channel(gateway="::1"), channel] if call == "add_many" else channel)
    assert "s3cret" not in str(error.value)


def test_repository_errors_name_attributes_without_showing_sql_or_values(uow):
    tokens, channels, secret = uow.repository(Token), uow.repository(Channel), uuid.uuid4()
    with pytest.raises(NotFoundError, match=r"^no Token matches the criteria on Token\.id, Token\.floor$"):
        tokens.get(Token.floor > 7, sa.cast(Token.id, sa.Text) == str(secret))
    for call in (tokens.get, tokens.delete):
        with pytest.raises(NotFoundError, match=r"^there is no Token with this id$") as error:
            call(secret)
        assert error.value.key == secret
    channels.add(Channel(code="s3cr"))
    with pytest.raises(AlreadyExistsError, match=r"^Channel\.code: ") as duplicate:
        channels.add(Channel(code="s3cr"))
    assert "s3cr" not in str(duplicate.value)


def test_app_column_names_do_not_collide_with_internal_sql_aliases(uow):
    rows = uow.repository(Input)
    added = rows.add_many([Input(id=n, number=n, value_1=-n) for n in range(1, 6)])
    criteria = Input.place == "hall", Input.key == 0, sa.text("id < :id").bindparams(id=9)
    assert [each.id for each in listed(rows.page, *criteria, order_by=Input.number, limit=2)] == [1, 2, 3, 4, 5]
    added[0].place = "yard"
    assert rows.update(added[0]).value == 1
    put = rows.put_many([Input(id=n, place="roof", number=7) for n in (1, 2)])
    assert [(each.place, each.number, each.value_1, each.value) for each in put] == [
        ("roof", 7, -1, 2),
        ("roof", 7, -2, 1),
    ]


def test_in_filter_with_mixed_types_matches_same_rows_as_session(uow):
    tokens, one, two = uow.repository(Token), uuid.UUID(int=1), uuid.UUID(int=2)
    tokens.add_many([Token(id=one, floor=0), Token(id=two, floor=1)])
    for criterion in (
        *(Token.id.in_([one, two]), Token.id.in_([one, str(two)]), Token.id.not_in([one, str(one)])),
        *(Token.floor.in_([0, 1]), Token.floor.in_([0, 1.0, None]), Token.floor.in_([0, Decimal(1)])),
    ):
        assert tokens.count(criterion) == uow.session.scalar(sa.select(sa.func.count()).where(criterion)) > 0


@pytest.mark.parametrize("criterion", [Token.floor.in_([True, 2]), Token.floor.in_([1, 2**40])])
def test_in_filter_value_invalid_for_column_type_raises_invalid_input(uow, criterion):
    with refused("criteria"):
        uow.repository(Token).count(criterion)


def test_long_in_list_is_not_prepared_and_oversized_list_is_rejected(uow):
    tokens, times = (
        uow.repository(Token),
        [datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=n) for n in range(2000)],
    )
    tokens.add(Token(seen=times[-1]))
    assert tokens.count(Token.seen.in_(times)) == 1
    assert (
        uow.session.scalar(sa.text("SELECT count(*) FROM pg_prepared_statements WHERE statement ~ 'count.*seen'")) == 0
    )
    with refused("criteria", "66000 parameters"):
        tokens.count(Token.seen.in_(times * 33))
    with pytest.raises(InvalidInputError, match="66000 parameters"):
        uow.session.execute(sa.select(Token.id).where(Token.seen.in_(times * 33)))


@pytest.mark.parametrize("with_listener", [False, True])
@pytest.mark.parametrize("cleanup", ["DROP TYPE phase_before", "SELECT"], ids=["dropped", "renamed"])
def test_prepared_statement_recovers_after_one_retry_when_enum_is_replaced(storage, raw, cleanup, with_listener):
    def work(uow):
        rollouts = uow.repository(Rollout)
        return rollouts.count(Rollout.phase == Phase.new), rollouts.count(Rollout.phase.in_([Phase.new]))

    storage.run(lambda uow: uow.repository(Rollout).add(Rollout(phase=Phase.new)))
    raw.execute("DROP TYPE IF EXISTS phase_before")
    with executed() if with_listener else nullcontext():
        for _ in range(8):  # psycopg prepares a statement on its sixth execution.
            assert storage.run(work) == (1, 1)
        raw.execute(
            "ALTER TYPE phase RENAME TO phase_before; CREATE TYPE phase AS ENUM ('new', 'paused', 'old');"
            f"ALTER TABLE rollouts ALTER phase TYPE phase USING phase::text::phase; {cleanup}"
        )
        assert storage.run(work, attempts=2) == (1, 1)


@pytest.mark.parametrize(
    "setting",
    [
        sa.text("/* tenant */ SET LOCAL search_path = north"),
        sa.select(sa.func.set_config("search_path", "north", True)),
    ],
    ids=["SET", "set_config"],
)
def test_prepared_statements_follow_search_path_changes(storage, raw, setting):
    raw.execute(
        "CREATE SCHEMA north; CREATE TYPE north.phase AS ENUM ('new', 'old');"
        "CREATE TABLE north.rollouts AS SELECT n AS id, 'new'::north.phase AS phase FROM generate_series(1, 2) n"
    )
    try:
        for namespace in ("public", "north", "public", "north"):
            with storage.begin() as uow:
                if namespace == "north":
                    uow.session.execute(setting)
                assert len(uow.repository(Rollout).page(Rollout.phase == Phase.new).items) == 2 * (namespace == "north")
    finally:
        raw.execute("DROP SCHEMA north CASCADE")


def test_failed_prepares_do_not_count_toward_prepared_statement_limit(url):
    with MeshStorage.open(url) as storage:
        for _ in range(MAX_PREPARED + 10):
            with refused("criteria"), storage.begin(read_only=True) as uow:
                uow.repository(Input).count(Input.place > 5)
        with storage.begin() as uow:
            uow.repository(Input).count(Input.key > 5)
            assert uow.session.scalar(sa.text("SELECT count(*) FROM pg_prepared_statements")) == 1


def test_repository_supports_user_defined_key_type_and_deferred_constraint(uow):
    articles = uow.repository(Article)
    articles.put_many([Article(slug="a", rank=1), Article(slug="b", rank=2)], by=[Article.rank])
    held = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"
    assert uow.session.scalar(sa.text(held)) >= 2
    assert articles.get("a").rank == 1
    assert list(articles.get_many(["b", "missing", "a"])) == ["b", "a"]
    articles.delete("a")
    assert articles.count() == 1


def test_put_returns_stored_default_of_decorated_key(uow):
    tickets = uow.repository(Ticket)
    assert tickets.put(Ticket()).code == tickets.first().code


def test_get_many_returns_loosely_matched_row_under_its_stored_key(uow):
    ports = uow.repository(Port)
    ports.add(Port(mac="08:00:2b:01:02:03"))
    assert list(ports.get_many(["0800.2b01.0203"])) == ["08:00:2b:01:02:03"]


def test_update_compares_version_from_before_application_assigned_it(uow):
    countries = uow.repository(Country)
    current = countries.add(Country(code="deu"))
    uow.session.expunge(current)
    stale = countries.get("deu")
    uow.session.expunge(stale)
    current.edition = stale.edition = 2
    assert countries.update(current).edition == 2
    with pytest.raises(ConflictError, match="read in version 1, but has version 2"):
        countries.update(stale)


@pytest.mark.parametrize(
    ("rows", "field"),
    [
        ([{"code": "ab"}, {"code": "ab "}], "entities"),
        ([{"code": "cd", "mac": "wrong"}], "Channel.mac"),
        ([{"code": "cd", "mhz": Decimal("Infinity")}], "Channel.mhz"),
    ],
)
def test_put_through_session_names_invalid_input(url, rows, field):
    with MeshStorage.open(url, session_class=observed_sessions()) as storage, storage.unit_of_work() as uow:
        channels = uow.repository(Channel)
        channels.put(Channel(code="ab"), by=[Channel.code])
        with refused(field):
            channels.put_many([Channel(**row) for row in rows], by=[Channel.code])


def test_put_through_session_replaces_stored_value_that_library_would_reject(uow):
    uow.session.execute(sa.text("INSERT INTO channels (id, mhz, note) VALUES (1, 'NaN', '')"))
    channels = uow.repository(Channel)
    channels.put(Channel(id=1, mhz=5, note=sa.func.upper("sql")))
    assert [(channel.mhz, channel.note) for channel in channels.list()] == [(5, "SQL")]


def test_page_rejects_sort_value_too_long_for_cursor(uow):
    seats = uow.repository(Seat)
    seats.add_many([Seat(rank=1, owner="a" * 2**20), Seat(rank=2, owner="b")])
    with refused("order_by", "too long for a cursor"):
        seats.page(order_by=Seat.owner, limit=1)


@pytest.fixture
def base():
    """Return a declarative base for models whose tables exist only in the test's transaction."""
    return type("Local", (DeclarativeBase,), {})


def create_model(uow, base, key_type=sa.Integer, **types):
    columns = {name: sa.Column(kind) for name, kind in types.items()}
    model = type("Item", (base,), {"__tablename__": "items", "id": sa.Column(key_type, primary_key=True), **columns})
    uow.session.execute(sa.schema.CreateTable(model.__table__))
    return model


def test_update_many_keeps_pending_objects_whose_keys_are_stored_differently(uow, base):
    model = create_model(uow, base, sa.CHAR(4), rank=sa.Integer)
    items = uow.repository(model)
    held = [model(id=key, rank=rank) for rank, key in enumerate(["a", "b", "c", "full"])]
    uow.session.add_all(held)
    items.update_many(sa.true(), values={"rank": model.rank + 10})
    assert [item.rank for item in held] == [10, 11, 12, 13]
    held[0].rank = 20
    assert [item.rank for item in items.list()] == [20, 11, 12, 13]


def test_model_mapped_to_union_can_be_read_but_not_locked_or_written(uow, base):
    class Either(base):
        __table__ = sa.union(sa.select(Seat.__table__.c.id), sa.select(Input.__table__.c.id)).subquery()

    uow.repository(Seat).add(Seat(id=1, rank=1))
    uow.repository(Input).add(Input(id=2))
    both = uow.repository(Either)
    assert [row.id for row in both.list()] == [1, 2]
    with refused("for_update", "cannot be locked"):
        both.get(1, for_update=True)
    with refused("model", "no table to write to"):
        both.add(Either(id=3))


def test_put_many_rejects_citext_keys_that_differ_only_in_case(uow, base):
    # The bundled server lacks the extension, but the client makes this check.
    uow.session.execute(sa.text("CREATE DOMAIN citext AS text"))
    model = create_model(uow, base, pg.CITEXT)
    with refused("entities"):
        uow.repository(model).put_many([model(id="Ada"), model(id="aDA")])


def test_type_decorator_that_fails_on_none_names_attribute(uow, base):
    model = create_model(uow, base, code=Lowercase)
    with refused("Item.code", "is missing or None"):
        uow.repository(model).add(model(code=None))


@pytest.mark.parametrize(
    ("kind", "value", "check", "sqlstate"),
    [
        pytest.param(pg.INT4RANGE, pg.Range(5, 1), "true", "22000", id="two candidates"),
        pytest.param(pg.INET, "10.0.0.1", "1 / (id - 1) = 0", "22012", id="no candidate"),
        pytest.param(pg.INET, "10.0.0.1", "first <> second", "23514", id="constraint"),
    ],
)
def test_server_error_names_no_attribute_if_cause_is_ambiguous(uow, base, *, kind, value, check, sqlstate):
    model = create_model(uow, base, first=kind, second=kind)
    uow.session.execute(sa.text(f"ALTER TABLE items ADD CHECK ({check})"))
    with pytest.raises(InvalidInputError) as error:
        uow.repository(model).add(model(id=1, first=value, second=value))
    assert (error.value.field, error.value.sqlstate) == (None, sqlstate)


def test_criteria_with_uncacheable_type_use_current_values(uow):
    class Uncached(Lowercase):
        cache_ok = False

    seats = uow.repository(Seat)
    seats.add_many([Seat(rank=1, owner="a"), Seat(rank=2, owner="b")])
    assert [seats.first(Seat.owner == sa.literal(owner, Uncached)).rank for owner in "AB"] == [1, 2]


def test_put_many_mixes_objects_with_and_without_generated_key(uow):
    seats = uow.repository(Seat)
    seats.add(Seat(id=-1, rank=0))
    written = seats.put_many([Seat(id=-1, rank=1), Seat(rank=2), Seat(id=-2, rank=3)])
    assert [seats.get(seat.id).rank for seat in written] == [1, 2, 3]
    assert seats.count() == 3


def test_load_supports_set_relationship_to_aliased_class(uow, base):
    model = create_model(uow, base, parent_id=sa.Integer)
    child = aliased(model)
    model.children = relationship(
        child, primaryjoin=model.id == remote(foreign(child.parent_id)), viewonly=True, collection_class=set
    )
    items = uow.repository(model)
    items.add_many([model(id=1), model(id=2, parent_id=1), model(id=3, parent_id=2)])
    assert {item.id for item in items.get(1, load=[model.children]).children} == {2}


def test_update_detects_in_place_change_of_value_that_cannot_be_pickled(uow, base):
    class LocalDict(dict):
        pass

    class Document(sa.TypeDecorator):
        impl = pg.JSONB
        cache_ok = True

        def process_result_value(self, value, _):
            return LocalDict(value)

    model = create_model(uow, base, body=Document)
    items = uow.repository(model)
    items.add(model(id=1, body={"a": 1}))
    item = items.get(1)
    item.body["a"] = 2
    items.update(item)
    assert items.get(1).body == {"a": 2}


def test_mirror_calls_load_listeners(storage, url, base):
    class LoadedInput(base):
        __tablename__ = "loaded_inputs"
        id: Mapped[int] = mapped_column(primary_key=True)

        @reconstructor
        def compute_double(self):
            self.double = 2 * self.id

    migrate(url, lambda op: base.metadata.create_all(op.get_bind()), lambda op: schema.watch_table(op, "loaded_inputs"))
    storage.run(lambda uow: uow.repository(LoadedInput).put(LoadedInput(id=4)))
    with storage.mirror(LoadedInput) as mirror:
        assert mirror["4"].double == 8
