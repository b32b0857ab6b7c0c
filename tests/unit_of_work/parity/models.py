"""Models with the features on which a unit of work could differ from a plain Session."""

import enum
import threading
import uuid
from decimal import Decimal
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, CITEXT, INET, JSONB, MACADDR
from sqlalchemy.ext.declarative import ConcreteBase
from sqlalchemy.ext.mutable import Mutable, MutableDict
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, object_session, relationship, validates


class Base(DeclarativeBase):
    pass


class Standing(enum.Enum):
    good = 1
    banned = 2


class Host(Base):
    __tablename__ = "hosts"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str | None] = mapped_column(unique=True)
    alias: Mapped[str | None]
    is_up: Mapped[bool] = mapped_column(default=True)
    standing: Mapped[Standing] = mapped_column(default=Standing.good)
    quota: Mapped[int] = mapped_column(default=1000)
    disks: Mapped[list[Disk]] = relationship(back_populates="host", cascade="all, delete-orphan", order_by="Disk.id")
    fans: Mapped[list[Fan]] = relationship(cascade="all, delete-orphan", order_by="Fan.id")
    roles: Mapped[list[Role]] = relationship(secondary="grants", order_by="Role.id")
    badge: Mapped[Badge | None] = relationship(cascade="all, delete-orphan")
    failing: Mapped[list[Disk]] = relationship(
        primaryjoin=lambda: sa.and_(Host.id == Disk.host_id, IS_FAILING), viewonly=True
    )
    ranked: Mapped[list[Disk]] = relationship(order_by=lambda: Disk.health["rank"], viewonly=True)

    __table_args__ = (sa.UniqueConstraint("alias", deferrable=True, initially="DEFERRED"),)


class Topic(Base):
    __tablename__ = "topics"

    id: Mapped[int] = mapped_column(primary_key=True)
    notes: Mapped[list[Note]] = relationship(primaryjoin="Topic.id == foreign(Note.topic_id)", cascade="all")


class Note(Base):
    """Its table has no foreign key constraint."""

    __tablename__ = "notes"

    id: Mapped[int] = mapped_column(primary_key=True)
    topic_id: Mapped[int]


class Disk(Base):
    __tablename__ = "disks"

    id: Mapped[int] = mapped_column(primary_key=True)
    host_id: Mapped[int | None] = mapped_column(sa.ForeignKey("hosts.id"))
    health: Mapped[dict[str, Any] | None] = mapped_column(JSONB)
    host: Mapped[Host | None] = relationship(back_populates="disks")


IS_FAILING = Disk.health["state"].astext == "failing"


class Fan(Base):
    """A child that needs a parent, and has no backref."""

    __tablename__ = "fans"

    id: Mapped[int] = mapped_column(primary_key=True)
    host_id: Mapped[int] = mapped_column(sa.ForeignKey("hosts.id"))


class Badge(Base):
    __tablename__ = "badges"

    id: Mapped[int] = mapped_column(primary_key=True)
    host_id: Mapped[int] = mapped_column(sa.ForeignKey("hosts.id"))


class Role(Base):
    __tablename__ = "roles"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


class Grant(Base):
    __tablename__ = "grants"

    host_id: Mapped[int] = mapped_column(sa.ForeignKey("hosts.id"), primary_key=True)
    role_id: Mapped[int] = mapped_column(sa.ForeignKey("roles.id"), primary_key=True)


class Wallet(Base):
    __tablename__ = "wallets"

    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    options: Mapped[dict[str, Any]] = mapped_column(JSONB, default=dict)
    version: Mapped[int] = mapped_column()

    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012 - SQLAlchemy's convention


class Page(Base):
    """The application assigns its versions."""

    __tablename__ = "pages"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]
    version: Mapped[int] = mapped_column()

    __mapper_args__ = {"version_id_col": version, "version_id_generator": False}  # noqa: RUF012 - as above


class Document(Base):
    __tablename__ = "documents"

    id: Mapped[int] = mapped_column(primary_key=True)
    data: Mapped[dict[str, Any] | None] = mapped_column(JSONB)
    before: Mapped[dict[str, Any] | None] = mapped_column(JSONB)
    lines: Mapped[list[str] | None] = mapped_column(ARRAY(sa.Text))


class Report(Base):
    __tablename__ = "reports"

    id: Mapped[int] = mapped_column(primary_key=True)
    data: Mapped[dict[str, Any]] = mapped_column(MutableDict.as_mutable(JSONB(none_as_null=True)))


class Draft(Base):
    __tablename__ = "drafts"

    id: Mapped[int] = mapped_column(primary_key=True)
    data: Mapped[dict[str, Any]] = mapped_column(JSONB, onupdate=dict)


class Limit(Mutable):
    """A hashable value that reports its changes."""

    def __init__(self, rate):
        self.rate = rate

    def double(self):
        self.rate *= 2
        self.changed()

    def __getstate__(self):
        return {"rate": self.rate}

    @classmethod
    def coerce(cls, _key, value):
        return value


class LockedLimit(Limit):
    """A value that can be neither pickled nor copied."""

    def __getstate__(self):
        return {"rate": self.rate, "lock": threading.Lock()}


class LimitType(sa.TypeDecorator):
    impl = sa.Integer
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value and value.rate

    def process_result_value(self, value, _dialect):
        return value and LockedLimit(value)


class JsonLimitType(LimitType):
    impl = JSONB(none_as_null=True)
    cache_ok = True


class Plan(Base):
    __tablename__ = "plans"

    id: Mapped[int] = mapped_column(primary_key=True)
    converted: Mapped[Limit | None] = mapped_column(Limit.as_mutable(LimitType()))
    as_json: Mapped[Limit | None] = mapped_column(Limit.as_mutable(JsonLimitType()))
    pickled: Mapped[Limit | None] = mapped_column(Limit.as_mutable(sa.PickleType()))


class Event(Base):
    __tablename__ = "events"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]
    order_id: Mapped[int | None] = mapped_column(sa.ForeignKey("orders.id"))


class Order(Base):
    """Its validators and listeners need the stored row."""

    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    address: Mapped[str | None]
    status: Mapped[str]
    invoice: Mapped[str | None]
    password: Mapped[str | None]
    carrier: Mapped[str | None]
    items: Mapped[list[int] | None] = mapped_column(ARRAY(sa.Integer))
    host_id: Mapped[int | None] = mapped_column(sa.ForeignKey("hosts.id"))
    host: Mapped[Host | None] = relationship()
    history: Mapped[list[Event]] = relationship(order_by=Event.id)

    @validates("status")
    def keep_shipped(self, _key, value):
        if self.status == "shipped" != value:
            raise ValueError("a shipped order is final")
        return value

    @validates("invoice")
    def keep_invoice(self, _key, value):
        if sa.inspect(self).persistent and value != self.invoice:
            raise ValueError(f"the invoice of {self.host.name} is final")
        return value

    @validates("password")
    def hash_password(self, _key, value):
        return f"hash({value})"

    @validates("carrier")
    def record_carrier(self, _key, value):
        self.history.append(Event(text=f"sent with {value}"))
        return value


class Post(Base):
    """Its validators change their argument and other columns."""

    __tablename__ = "posts"

    id: Mapped[int] = mapped_column(primary_key=True)
    body: Mapped[str | None]
    title: Mapped[str | None]
    slug: Mapped[str | None]
    is_locked: Mapped[bool | None]
    edits: Mapped[int | None]
    login = mapped_column(JSONB)

    @validates("title")
    def derive_slug(self, _key, value):
        self.slug = value.lower()
        return value

    @validates("body")
    def count_edit(self, _key, value):
        if self.is_locked:
            raise ValueError("the post is locked")
        if self.edits is not None:
            self.edits += 1
        return value

    @validates("login")
    def hash_password(self, _key, value):
        value["password"] = f"hash({value['password']})"
        return value


@sa.event.listens_for(Order.address, "set")
def record_address(order, value, former, _initiator):
    if (session := object_session(order)) is not None:
        session.add(Event(text=f"{former} -> {value}"))


@sa.event.listens_for(Order, "before_update")
def record_items(_mapper, connection, order):
    for former in sa.inspect(order).attrs["items"].history.deleted:
        connection.execute(sa.insert(Event).values(text=f"items were {former}"))


class Member(Base):
    """It has a validator, but nothing else that would keep its writes from being precompiled."""

    __tablename__ = "members"

    id: Mapped[int] = mapped_column(primary_key=True)
    level: Mapped[int]

    @validates("level")
    def keep_level(self, _key, value):
        if sa.inspect(self).persistent and value < self.level:
            raise ValueError("a level cannot fall")
        return value


class Lowercase(sa.TypeDecorator):
    impl = sa.Text
    cache_ok = True

    def process_bind_param(self, value, _dialect):
        return value and value.lower()


class Vector(list):
    """It compares item by item, and has no truth value, like NumPy's array."""

    __hash__ = None

    def __eq__(self, other):
        return Vector(left == right for left, right in zip(self, other, strict=False))

    __ne__ = __eq__

    def __bool__(self):
        raise ValueError("the truth value of an array is ambiguous")


class VectorType(sa.types.UserDefinedType):
    cache_ok = True

    def get_col_spec(self, **_):
        return "text"

    def bind_processor(self, _dialect):
        return lambda value: None if value is None else " ".join(map(str, value))

    def result_processor(self, _dialect, _type):
        return lambda value: None if value is None else Vector(map(int, value.split()))


class Embedding(Base):
    __tablename__ = "embeddings"

    id: Mapped[int] = mapped_column(primary_key=True)
    vector: Mapped[Vector] = mapped_column(VectorType)


class User(Base):
    __tablename__ = "users"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(CITEXT)
    email: Mapped[str] = mapped_column(Lowercase)


class Code(Base):
    """A trigger converts its text to lowercase."""

    __tablename__ = "codes"

    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


class Customer(Base):
    __tablename__ = "customers"

    id: Mapped[int] = mapped_column(sa.Identity(always=True), primary_key=True)
    number: Mapped[int] = mapped_column(sa.Identity(always=True))
    name: Mapped[str]


class Product(Base):
    """Its table is older than the model. There, `name` may be NULL, `price` is NUMERIC, and `weight` is a float."""

    __tablename__ = "products"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    price: Mapped[float] = mapped_column(server_default="1.5")
    weight: Mapped[Decimal] = mapped_column(server_default="2.5")
    prices: Mapped[list[float] | None] = mapped_column(ARRAY(sa.Float))


class Comment(Base):
    __tablename__ = "comments"

    id: Mapped[int] = mapped_column(primary_key=True)
    reply_to: Mapped[int | None] = mapped_column(sa.ForeignKey("comments.id"))


class Job(Base):
    __tablename__ = "jobs"

    id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
    hits: Mapped[int]


class Peer(Base):
    __tablename__ = "peers"

    id: Mapped[str] = mapped_column(INET, primary_key=True)
    hits: Mapped[int]


class Port(Base):
    """Its `Mutable` column makes its calls go through the Session."""

    __tablename__ = "ports"

    id: Mapped[str] = mapped_column(MACADDR, primary_key=True)
    hits: Mapped[int]
    data: Mapped[dict[str, Any] | None] = mapped_column(MutableDict.as_mutable(JSONB(none_as_null=True)))


class Device(ConcreteBase, Base):
    __tablename__ = "devices"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]

    __mapper_args__ = {"polymorphic_identity": "device", "concrete": True}  # noqa: RUF012 - as above


class Router(Device):
    __tablename__ = "routers"

    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]

    __mapper_args__ = {"polymorphic_identity": "router", "concrete": True}  # noqa: RUF012 - as above


class RunningHost(Base):
    __table__ = sa.select(Host.__table__).where(Host.__table__.c.is_up).subquery()


class Machine(Base):
    __table__ = Host.__table__.alias("machines")


class DiskState(Base):
    __table__ = sa.Table(
        "disk_states", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True), sa.Column("state", sa.Text)
    )


# The bundled server has no citext extension. A domain stands in for it, because only the model's type matters here.
TYPES = "CREATE DOMAIN citext AS text"
CHANGES = """
    ALTER TABLE products ALTER name DROP NOT NULL, ALTER price TYPE numeric, ALTER weight TYPE float8,
        ALTER prices TYPE numeric[];
    CREATE VIEW disk_states AS SELECT id, health->>'state' AS state FROM disks;
    CREATE FUNCTION normalize_code() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN NEW.text = lower(NEW.text); RETURN NEW; END';
    CREATE TRIGGER normalize BEFORE INSERT OR UPDATE ON codes FOR EACH ROW EXECUTE FUNCTION normalize_code();
"""
SAMPLE = """
    INSERT INTO hosts VALUES (101, 'db-1', 'a', true, 'good', 1000), (102, 'db-2', 'b', true, 'good', 1000);
    INSERT INTO disks VALUES (101, 101, '{"state": "fine", "rank": 1}'), (102, 101, '{"state": "fine", "rank": 2}');
    INSERT INTO fans VALUES (1, 101), (2, 101);
    INSERT INTO roles VALUES (1, 'reader'), (2, 'admin');
    INSERT INTO grants VALUES (101, 1);
    INSERT INTO wallets VALUES (1, 100, '{}', 1);
    INSERT INTO pages VALUES (1, 'first', 1);
    INSERT INTO documents VALUES (101, '{"items": [], "limits": {"cpu": [1]}}', NULL, '{old}'), (102, '{}', NULL, '{}');
    INSERT INTO reports VALUES (101, '{"items": []}');
    INSERT INTO drafts VALUES (1, '{"a": 1}');
    INSERT INTO orders VALUES (1, 'Oslo', 'shipped', 'A-1', NULL, NULL, '{22}', 102);
    INSERT INTO members VALUES (1, 5);
    INSERT INTO embeddings VALUES (1, '1 2');
    INSERT INTO users VALUES (1, 'ada lovelace', 'Ada@Example.org');
    INSERT INTO codes VALUES (101, 'x');
    INSERT INTO products (id, name, prices) VALUES (1, 'a', '{1.5}'), (2, NULL, NULL), (3, 'c', '{}'), (4, NULL, NULL),
        (5, 'e', NULL);
    INSERT INTO devices VALUES (1, 'camera');
    INSERT INTO routers VALUES (2, 'edge');
"""


def create_tables(op):
    op.execute(TYPES)
    Base.metadata.create_all(op.get_bind())
    op.execute(CHANGES)
