"""Models of sqlalchemy-utils and SQLModel match a Session, and other models stay on the fast path.

test_extensions.py runs this module in a separate process, because sqlalchemy-utils registers global listeners.
"""

import enum
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import pytest
import sqlalchemy as sa
import sqlalchemy_utils as utils
import sqlmodel
from sqlalchemy import orm

from tests.mapping.test_session_equivalence import BySession
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener
from tests.support.helpers import ids, node

utils.force_auto_coercion()
utils.force_instant_defaults()


class Level(enum.Enum):
    LOW = 1
    HIGH = 2


class Base(orm.DeclarativeBase):
    id = orm.mapped_column(sa.Integer, primary_key=True)


class Account(Base):
    __tablename__ = "accounts"
    email = orm.mapped_column(utils.EmailType, unique=True)
    level = orm.mapped_column(utils.ChoiceType(Level, impl=sa.Integer()), default=1)
    token = orm.mapped_column(utils.UUIDType, default=UUID(int=1).hex)
    address = orm.mapped_column(utils.IPAddressType, default="10.0.0.1")
    ports = orm.mapped_column(utils.ScalarListType(int), default=lambda: [1, 2])
    options = orm.mapped_column(utils.JSONType, default=dict)


class Label(Base):
    __tablename__ = "labels"


class Thread(Base):
    __tablename__ = "threads"
    comments = orm.relationship("Comment", cascade="all")

    @utils.aggregated("comments", sa.Column(sa.Integer))
    def total(self):
        return sa.func.sum(Comment.score)


class Comment(Base):
    __tablename__ = "comments"
    thread_id = orm.mapped_column(sa.ForeignKey("threads.id"))
    score = orm.mapped_column(sa.Integer)


class Basket(Base):
    __tablename__ = "baskets"
    total = orm.mapped_column(sa.Integer)
    items = orm.relationship("Item", backref="basket")

    @utils.observes("items.price")
    def add_prices(self, prices):
        self.total = sum(prices)


class Item(Base):
    __tablename__ = "items"
    basket_id = orm.mapped_column(sa.ForeignKey("baskets.id"))
    price = orm.mapped_column(sa.Integer)


class Note(Base):
    __tablename__ = "notes"
    label_id = orm.mapped_column(sa.ForeignKey("labels.id"))
    label = orm.relationship(Label, backref="notes")


utils.auto_delete_orphans(Note.label)


class Squad(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    heroes: list[Hero] = sqlmodel.Relationship(back_populates="squad", cascade_delete=True)


class Hero(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    email: str = ""
    level: Level = Level.LOW
    token: UUID = sqlmodel.Field(default_factory=lambda: UUID(int=1))
    born: datetime = sqlmodel.Field(default=datetime(2000, 1, 1, tzinfo=UTC), sa_type=sa.DateTime(timezone=True))
    seen: datetime | None = None
    rest: timedelta = timedelta(hours=1)
    wage: Decimal = sqlmodel.Field(default=0, max_digits=5, decimal_places=2)
    squad_id: int | None = sqlmodel.Field(default=None, foreign_key="squad.id")
    squad: Squad | None = sqlmodel.Relationship(back_populates="heroes")


@pytest.fixture(scope="module", params=["sync", "asyncio"])
def storage(request, mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, opener(request.param) as opens:
        migrate(url, lambda op: [base.metadata.create_all(op.get_bind()) for base in (Base, Hero)])
        with opens(url, session_class=sqlmodel.Session) as opened:
            yield opened


def test_listeners_of_extensions_leave_reads_on_the_fast_path(uow):
    models = (Account, Label, Thread, Comment, Basket, Item, Note, Squad, Hero)
    assert [model for model in models if uow.repository(model).fallback_reasons] == []
    assert uow.nodes.fallback_reasons == ()
    assert uow.nodes.put(node()).port == 8443


@pytest.mark.parametrize("storage", ["sync"], indirect=True)
@pytest.mark.parametrize("model", [Account, Hero])
def test_coerced_values_and_defaults_match_plain_session(storage, model):
    results = []
    for by_session in (True, False):
        with storage.unit_of_work() as uow:
            repository = BySession(uow.session.connection(), model) if by_session else uow.repository(model)
            added = repository.add_many([model(id=key, email=f"{key}@Example.org") for key in (1, 2, 3)])
            uow.session.expunge_all()
            changed = repository.find(1)
            changed.level = Level.HIGH
            repository.update(changed)
            repository.put(model(id=2, email="Other@example.org"))
            repository.delete(3)
            uow.session.expunge_all()
            names = model.__table__.columns.keys()
            results.append([[getattr(entity, name) for name in names] for entity in (*added, *repository.list())])
            assert by_session or repository.fallback_reasons == ()
    assert results[0] == results[1]


def test_aggregated_column_follows_writes(uow):
    threads, comments = uow.repository(Thread), uow.repository(Comment)
    threads.add(Thread(id=1, comments=[Comment(score=1)]))
    comment = comments.add(Comment(thread_id=1, score=2))
    assert threads.get(1).total == 3
    comments.put(Comment(id=comment.id, score=5))
    assert threads.get(1).total == 6
    comments.delete(comment)
    assert threads.get(1).total == 1


@pytest.mark.parametrize("is_loaded", [False, True])
def test_observer_follows_writes(uow, is_loaded):
    baskets, items = uow.repository(Basket), uow.repository(Item)
    assert baskets.add(Basket(id=1, items=[Item(id=1, price=1), Item(id=2, price=2)])).total == 3
    item = items.get(1, load=[Item.basket] * is_loaded)
    item.price = 5
    items.update(item)
    assert baskets.get(1).total == 7
    items.delete(2)
    assert baskets.get(1).total == 5


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # The listener calls `query`, which SQLModel deprecates.
def test_auto_delete_orphans_follows_delete(uow):
    notes = uow.repository(Note)
    notes.delete(notes.add(Note(label=Label())))
    assert uow.repository(Label).count() == 0


def test_sqlmodel_collection_accepts_other_reads_and_cascades(uow):
    squads, heroes = uow.repository(Squad), uow.repository(Hero)
    squad = squads.add(Squad(heroes=[Hero(id=1), Hero(id=2)]))
    squad.heroes = [*heroes.list(Hero.id == 2), Hero(id=3)]
    squads.update(squad)
    assert ids(heroes.list(Hero.squad_id == squad.id)) == [2, 3]
    squads.delete(squad, cascade=True)
    assert heroes.count() == 0
