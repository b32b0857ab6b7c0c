"""Tests of repository calls that fall back to a Session: listeners, filters, session classes and inheritance."""

import copy
import enum
import pickle
from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from sqlalchemy import event, orm
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import Mapped, mapped_column, relationship

from mesh_storage import (
    AlreadyExistsError,
    ConflictError,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Node,
    NotFoundError,
    Route,
)
from tests.support.app_migrations import migrate
from tests.support.both_apis import opener, unwrapped
from tests.support.helpers import listed, message, node, refused, undone


class Application(orm.DeclarativeBase):
    pass


class Customer(Application):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(default="")
    invoices: Mapped[list[Invoice]] = relationship(back_populates="customer", cascade="all")


class Invoice(Application):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str] = mapped_column(default="mine")
    total: Mapped[int] = mapped_column(default=0)
    version: Mapped[int] = mapped_column()
    customer_id: Mapped[int | None] = mapped_column(sa.ForeignKey("customers.id", ondelete="SET NULL"))
    customer: Mapped[Customer | None] = relationship(back_populates="invoices", lazy="joined")
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012


class Audit(Application):
    __tablename__ = "audits"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


class Memo(orm.MappedAsDataclass, Application):
    __tablename__ = "memos"
    id: Mapped[int] = mapped_column(primary_key=True, init=False)
    body: Mapped[dict] = mapped_column(sa.JSON, default_factory=dict)
    options: Mapped[dict] = mapped_column(MutableDict.as_mutable(sa.JSON()), default_factory=dict)


class Vehicle(Application):
    __tablename__ = "vehicles"
    id: Mapped[int] = mapped_column(primary_key=True)
    plate: Mapped[str] = mapped_column(unique=True)
    kind: Mapped[str]
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "vehicle"}  # noqa: RUF012


class Bike(Vehicle):
    gears: Mapped[int | None] = mapped_column(default=3)
    __mapper_args__ = {"polymorphic_identity": "bike"}  # noqa: RUF012


class Truck(Vehicle):
    __tablename__ = "trucks"
    id: Mapped[int] = mapped_column(sa.ForeignKey("vehicles.id"), primary_key=True)
    axles: Mapped[int] = mapped_column(default=2)
    __mapper_args__ = {"polymorphic_identity": "truck"}  # noqa: RUF012


@contextmanager
def listening(target, name, listener):
    event.listen(target, name, listener)
    try:
        yield
    finally:
        event.remove(target, name, listener)


def only_mine(executed):
    tenant = executed.session.info.get("tenant", "mine")
    executed.statement = executed.statement.options(orm.with_loader_criteria(Invoice, Invoice.tenant == tenant))


@pytest.fixture(scope="module")
def url(mesh_storage_databases):
    with mesh_storage_databases.fresh() as made:
        migrate(made, lambda op: Application.metadata.create_all(op.get_bind()))
        yield made


@pytest.fixture
def maker():
    return orm.sessionmaker()


@pytest.fixture(params=["sync", "asyncio"])
def storage(request, url, raw, maker):
    for table in (*reversed(Application.metadata.sorted_tables), "nodes", "mesh"):
        raw.execute(f"DELETE FROM {table}")
    with opener(request.param) as opens, opens(url, session_class=maker) as opened:
        yield opened


def test_fallback_reasons_updates_when_listeners_are_added_or_removed(uow, maker):
    invoices = uow.repository(Invoice)
    assert invoices.fallback_reasons == uow.nodes.fallback_reasons == ()
    with listening(Invoice, "load", lambda *_: None):
        assert invoices.fallback_reasons == ("reads: load listener",)
    with listening(maker, "do_orm_execute", lambda *_: None):
        assert uow.nodes.fallback_reasons == ("reads: do_orm_execute session listener",)
    assert invoices.fallback_reasons == ()
    assert uow.repository(Truck).fallback_reasons == ("reads: inheritance or several tables",)


@pytest.mark.parametrize("where", ["session maker", "session object"])
def test_tenant_filter_listener_applies_to_repository_reads_updates_and_deletes(storage, maker, where):
    mine, theirs = storage.run(lambda uow: uow.repository(Invoice).add_many([Invoice(), Invoice(tenant="theirs")]))
    with storage.begin() as uow:
        session = unwrapped(uow.session)
        event.listen(
            maker if where == "session maker" else getattr(session, "sync_session", session),
            "do_orm_execute",
            only_mine,
        )
        invoices = uow.repository(Invoice)
        for found in (invoices.list(), listed(invoices.page, limit=1), list(invoices.stream()), [invoices.first()]):
            assert [each.id for each in found] == [mine.id]
        assert list(invoices.get_many([mine.id, theirs.id])) == [mine.id]
        assert (invoices.count(), invoices.find(theirs.id), invoices.exists(Invoice.id == theirs.id)) == (
            1,
            None,
            False,
        )
        with pytest.raises(NotFoundError):
            invoices.delete(theirs.id)
        assert invoices.update_many(sa.true(), values={"total": 5}) == invoices.delete_many(sa.true()) == 1
        session.info["tenant"] = "theirs"
        assert [(each.id, each.total) for each in invoices.list()] == [(theirs.id, 0)]


def test_repositories_honor_schema_translate_map(uow):
    uow.session.execute(sa.text("CREATE SCHEMA north; CREATE TABLE north.audits (LIKE audits INCLUDING ALL)"))
    audits = uow.repository(Audit)
    audits.add(Audit(text="public"))
    uow.session.connection(execution_options=None).execution_options(schema_translate_map={None: "north"})
    assert audits.fallback_reasons == ("reads: schema_translate_map",)
    audits.put(Audit(id=-1, text="north"))
    assert [each.text for each in audits.list()] == ["north"]
    assert uow.session.scalars(sa.text("SELECT text FROM public.audits")).all() == ["public"]


def test_session_listeners_receive_repository_writes_and_commit_events(storage, raw, maker):
    @event.listens_for(maker, "before_flush")
    def audit(session, *_):
        changed = [
            f"{name} {type(each).__name__}" for name in ("new", "dirty", "deleted") for each in getattr(session, name)
        ]
        session.add_all(Audit(text=text) for text in changed if "Audit" not in text)
        session.info.setdefault("changes", []).extend(changed)

    event.listen(maker, "before_commit", lambda session: session.add(Audit(text="commit")))
    event.listen(maker, "after_commit", lambda session: committed.extend(session.info["changes"]))
    committed = []
    with storage.begin() as uow:
        added = uow.nodes.add(node())
        added.port = 1
        uow.nodes.delete(uow.nodes.update(added).id)
        uow.state.put("k", b"runtime repositories fire no events")
        assert committed == []
    assert committed[:3] == ["new Node", "dirty Node", "deleted Node"]
    assert raw.execute("SELECT text FROM audits ORDER BY id").fetchall() == [*zip([*committed[:3], "commit"])]


def test_mapper_listener_can_register_after_commit_listener_on_its_session(storage):
    committed = []

    def remember(_mapper, _connection, invoice):
        event.listen(orm.object_session(invoice), "after_commit", lambda _: committed.append(invoice.id), once=True)

    with listening(Invoice, "after_insert", remember), storage.begin() as uow:
        invoice = uow.repository(Invoice).add(Invoice())
    assert committed == [invoice.id]


@pytest.mark.parametrize("form", ["class", "sessionmaker", "async class", "async_sessionmaker"])
def test_session_class_accepts_session_classes_and_sessionmakers(url, form):
    class TenantSession(orm.Session):
        tenant = "nobody"

    class AsyncTenantSession(AsyncSession):
        sync_session_class = TenantSession

    seen = []
    event.listen(TenantSession, "do_orm_execute", lambda executed: seen.append(executed.session.tenant))
    given = {
        "class": TenantSession,
        "sessionmaker": orm.sessionmaker(class_=TenantSession, expire_on_commit=True),
        "async class": AsyncTenantSession,
        "async_sessionmaker": async_sessionmaker(sync_session_class=TenantSession),
    }
    with MeshStorage.open(url, session_class=given[form]) as storage, storage.begin() as uow:
        assert isinstance(uow.session, TenantSession)
        uow.session.tenant = "acme"
        uow.nodes.count()
    assert seen == ["acme"]


@pytest.mark.parametrize("wrong", [orm.Session(), object, "Session"])
def test_session_class_rejects_instances_strings_and_unrelated_classes(url, wrong):
    with refused("session_class"):
        MeshStorage.open(url, session_class=wrong)


def test_library_model_listeners_run_and_join_key_hash_stays_hidden(uow):
    calls = []

    def record(_mapper, _connection, entity):
        calls.append(type(entity).__name__)

    with (
        listening(Mesh, "before_update", record),
        listening(Route, "after_insert", record),
        listening(Mesh, "load", lambda *_: None),
        listening(Node, "load", lambda *_: None),
        listening(Route, "load", lambda *_: None),
    ):
        mesh = uow.meshes.add(Mesh(name="m", allow_join=True))
        uow.meshes.set_join_key(mesh.id, "s3cret")
        mesh.description = "changed"
        for each in (uow.meshes.update(mesh), uow.meshes.get_by_name("m"), uow.meshes.put(Mesh(id=mesh.id, name="m"))):
            assert b"scrypt" not in pickle.dumps(each) + repr(vars(each)).encode()
        assert (uow.meshes.admits(mesh.id, "s3cret"), uow.meshes.admits(mesh.id, "wrong")) == (True, False)
        a, b = uow.nodes.add_many([node("a"), node("b")])
        route = uow.routes.add(Route(source_node_id=a.id, target_node_id=b.id, bidirectional=True))
        assert [each.id for each in (*uow.routes.between(b.id, a.id), *uow.routes.for_node(a.id))] == [route.id] * 2
        uow.node_states.put("b", {"up": True})
        assert {each.name: state and state.state for each, state in uow.nodes.with_state()} == {
            "a": None,
            "b": {"up": True},
        }
        assert [each.name for each in listed(uow.nodes.page, order_by="last_seen", limit=1)] == ["b", "a"]
        assert uow.routes.add(Route(source=b, target=a)).source_node_id == b.id
    assert (calls[0], calls[-1]) == ("Mesh", "Route")


def test_failed_flush_in_savepoint_leaves_objects_reusable(storage):
    with storage.begin() as uow:
        trucks = uow.repository(Truck)
        trucks.add(Truck(plate="kept"))
        first, twin = Truck(plate="new", axles=4), Truck(plate="kept")
        with pytest.raises(AlreadyExistsError, match=r"Vehicle\.plate"), uow.savepoint():
            trucks.add_many([first, twin])
        assert (first.id, first.axles, sa.inspect(first).transient) == (None, 4, True)
        trucks.add(first)
    assert storage.run(lambda uow: uow.repository(Vehicle).count()) == 2


def test_rollback_undoes_attribute_changes_made_by_listeners(uow):
    def double(_mapper, _connection, invoice):
        invoice.total *= 2

    invoices, invoice = uow.repository(Invoice), Invoice(total=1)
    with listening(Invoice, "before_insert", double), listening(Invoice, "before_update", double):
        with undone(uow):
            invoices.add(invoice)
        assert (invoice.id, invoice.total) == (None, 1)
        uow.session.expunge(invoices.add(invoice))
        invoice.total = 5
        with undone(uow):
            invoices.update(invoice)
        assert (invoice.total, invoice.version) == (5, 1)
        assert invoices.get(invoices.update(invoice).id).total == 10


def test_version_conflict_calls_no_listener_and_keeps_the_transaction(uow):
    invoices = uow.repository(Invoice)
    uow.session.expunge(stale := invoices.add(Invoice()))
    invoices.update_many(sa.true(), values={"total": 1})
    stale.total = 2
    with listening(Invoice, "before_update", pytest.fail), pytest.raises(ConflictError) as conflict:
        invoices.update(stale)
    assert (conflict.value.actual, stale.total, invoices.count()) == (2, 2, 1)


@pytest.mark.parametrize("name", ["before_flush", "before_insert"])
def test_listener_may_convert_a_value_before_it_is_checked(uow, maker, name):
    def convert(*_):
        audit.text = str(audit.text)

    with listening(maker if name == "before_flush" else Audit, name, convert):
        uow.session.add(audit := Audit(text=5))
        assert uow.repository(Audit).count(Audit.text == "5") == 1


def test_value_that_a_flush_listener_assigns_is_checked(uow, maker):
    audit = Audit(text="valid")
    with listening(maker, "before_flush", lambda *_: setattr(audit, "text", "\0")), refused("Audit.text"):
        uow.repository(Audit).add(audit)
    assert uow.repository(Audit).count() == 0


def test_listener_exception_propagates_to_caller(uow):
    def veto(*_):
        raise PermissionError

    invoices = uow.repository(Invoice)
    key = invoices.add(Invoice()).id
    with listening(Invoice, "before_delete", veto), pytest.raises(PermissionError), uow.savepoint():
        invoices.delete(key)
    assert invoices.exists(Invoice.id == key)


def test_add_stores_related_objects_and_sql_expression_values(uow):
    invoices, customers = uow.repository(Invoice), uow.repository(Customer)
    invoice = invoices.add(Invoice(total=sa.func.abs(-3), customer=Customer(name="new")))
    assert (invoice.total, customers.get(invoice.customer_id).name) == (3, "new")
    attached = uow.session.get(Customer, invoice.customer_id)
    second = invoices.add(Invoice(customer=attached))
    assert second.customer_id == attached.id


def test_direct_update_writes_changes_of_related_objects(storage):
    invoices = storage.repository(Invoice)
    invoice = invoices.get(invoices.add(Invoice(customer=Customer(name="first"))).id, load=[Invoice.customer])
    invoice.customer.name = "changed"
    invoices.update(invoice)
    assert [customer.name for customer in storage.repository(Customer).list()] == ["changed"]


@pytest.mark.parametrize(("options", "remaining"), [({}, 0), ({"cascade": False}, 1)])
def test_delete_runs_orm_cascades_by_default(uow, options, remaining):
    customer = uow.repository(Customer).add(Customer(invoices=[Invoice()]))
    uow.repository(Customer).delete(customer.id, **options)
    assert uow.repository(Invoice).count() == remaining


def test_load_accepts_loader_options(uow):
    key = uow.repository(Customer).add(Customer(name="c", invoices=[Invoice(), Invoice()])).id
    nested = orm.selectinload(Customer.invoices).selectinload(Invoice.customer)
    for option in (nested, orm.joinedload(Customer.invoices).selectinload(Invoice.customer)):
        (customer,) = uow.repository(Customer).page(load=[option]).items
        assert [each.customer.id for each in customer.invoices] == [key, key]
    with refused("load"):
        uow.repository(Audit).list(load=[nested])


def test_repositories_read_and_write_across_inheritance_hierarchy(uow):
    vehicles, trucks = uow.repository(Vehicle), uow.repository(Truck)
    vehicles.add_many([Vehicle(plate="a"), Bike(plate="b"), Truck(plate="c"), Truck(plate="d")])
    vehicle, bike, truck, _ = listed(vehicles.page, order_by=Vehicle.plate, limit=3)
    assert (type(vehicle), bike.gears, truck.axles, trucks.find(bike.id)) == (Vehicle, 3, 2, None)
    truck.axles = 5
    vehicles.update(truck)
    assert vehicles.put(Truck(plate="c"), by=[Vehicle.plate]).axles == 5
    assert trucks.update_many(Truck.axles == 2, values={Truck.axles: Truck.axles + 1, "plate": "e"}) == 1
    assert [(each.plate, each.axles) for each in listed(trucks.page, order_by=Truck.axles, limit=1)] == [
        ("e", 3),
        ("c", 5),
    ]
    vehicles.delete(truck.id)
    assert (vehicles.delete_many(Vehicle.plate > "a"), vehicles.count()) == (2, 1)


def test_mapped_dataclass_works_with_session_and_repository(storage):
    with storage.begin() as uow:
        uow.session.add(held := Memo(body={"a": 1}))
        memos = uow.repository(Memo)
        read = memos.get(memos.add(Memo()).id)
        read.body["b"] = read.options["c"] = 2
        memos.update(read)
        memos.put(copy.deepcopy(memos.get(held.id))).options["d"] = 0
        held.body["e"] = held.options["f"] = 3
        with refused("entities", "shallow copy"):
            memos.update(copy.copy(read))
    stored = storage.run(lambda uow: uow.repository(Memo).list())
    assert [(each.body, each.options) for each in stored] == [
        ({"a": 1, "e": 3}, {"d": 0, "f": 3}),
        ({"b": 2}, {"c": 2}),
    ]


def test_update_rejects_object_of_another_session_but_accepts_expired_object(uow, url):
    key = uow.repository(Invoice).add(Invoice()).id
    uow.commit()
    engine = sa.create_engine(sa.make_url(url).set(drivername="postgresql+psycopg"), poolclass=sa.NullPool)
    with orm.Session(engine) as session:
        invoice = session.get(Invoice, key)
        invoice.total = sa.func.abs(-1)
        with refused("entities", "another Session"):
            uow.repository(Invoice).update(invoice)
        session.rollback()
    invoice.total = 7
    assert (uow.repository(Invoice).update(invoice).version, invoice.tenant) == (2, "mine")


def test_read_only_unit_of_work_leaves_no_open_transaction(storage, raw, maker):
    event.listen(
        maker,
        "after_begin",
        lambda _session, _transaction, connection: connection.exec_driver_sql("SET app.tenant = 'a'"),
    )
    open_transactions = (
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state ~ 'in transaction'"
    )
    with storage.begin(read_only=True) as uow:
        assert uow.repository(Invoice).count(sa.func.current_setting("app.tenant") == "a") == 0
        with refused("read_only"):
            uow.repository(Invoice).add(Invoice())
    assert raw.execute(open_transactions).fetchone() == (0,)
    with storage.begin() as uow:
        uow.messages.store(message(1))
        assert uow.messages.count(sa.func.current_setting("app.tenant", True) == "a") == 0


def test_objects_added_by_after_flush_listener_are_stored(storage, maker):
    @event.listens_for(maker, "after_flush")
    def audit(session, _):
        session.add_all([Audit(text="added") for each in session.new if isinstance(each, Invoice)])

    with storage.begin() as uow:
        uow.repository(Invoice).add(Invoice())
        uow.session.add(Invoice())
    assert storage.run(lambda uow: uow.repository(Audit).count()) == 2


def test_update_many_expressions_can_span_joined_inheritance_tables(uow):
    trucks = uow.repository(Truck)
    trucks.add_many([Truck(plate="a", axles=3), Truck(plate="b", axles=4)])
    trucks.update_many(Truck.plate == "b", values={"plate": sa.cast(Truck.axles, sa.String)})
    assert [each.plate for each in trucks.list()] == ["a", "4"]
    with refused("values"):
        trucks.update_many(sa.true(), values={"axles": Invoice.total})


def test_put_rejects_changing_polymorphic_class_of_existing_row(uow):
    key = uow.repository(Truck).add(Truck(plate="a")).id
    with pytest.raises(AlreadyExistsError, match="is a Truck"):
        uow.repository(Vehicle).put(Vehicle(id=key, plate="a"))


def test_put_overwrites_concurrent_write_to_joined_inheritance_row(storage, raw, maker):
    key = storage.run(lambda uow: uow.repository(Truck).add(Truck(plate="old", axles=2))).id
    writes = iter([None, "UPDATE trucks SET axles = 9"])

    @event.listens_for(maker, "do_orm_execute")
    def write_between_the_reads(_):
        if statement := next(writes, None):
            raw.execute(statement)

    storage.run(lambda uow: uow.repository(Truck).put(Truck(id=key, plate="new", axles=2)))
    assert raw.execute("SELECT plate, axles FROM vehicles JOIN trucks USING (id)").fetchall() == [("new", 2)]


def test_add_many_accepts_two_copies_of_same_related_object(storage, uow):
    customers = storage.repository(Customer)
    key = customers.add(Customer()).id
    added = uow.repository(Invoice).add_many([Invoice(customer=customers.get(key)) for _ in range(2)])
    assert [each.customer_id for each in added] == [key, key]


def test_updating_node_with_deferred_column_keeps_that_column(uow):
    key = uow.nodes.add(node(region_id="north")).id
    partial = uow.nodes.get(key, load=[orm.defer(Node.region_id)])
    partial.port = 1
    assert uow.nodes.get(uow.nodes.update(partial).id).region_id == "north"


@pytest.mark.parametrize("storage", ["sync"], indirect=True)
def test_repository_detects_subclass_listeners_and_relationships_defined_later(uow):
    class Late(orm.DeclarativeBase):
        pass

    class Parent(Late):
        __tablename__ = "parents"
        id = mapped_column(sa.Integer, primary_key=True)

    Late.metadata.create_all(uow.session.connection())
    parents, inserted = uow.repository(Parent), []
    parents.add(Parent())

    class Special(Parent):
        pass

    class Child(Late):
        __tablename__ = "children"
        id = mapped_column(sa.Integer, primary_key=True)
        parent_id = mapped_column(sa.ForeignKey("parents.id"))
        parent = relationship(Parent, backref=orm.backref("children", lazy="write_only"))

    Late.metadata.create_all(uow.session.connection())
    event.listen(Special, "before_insert", lambda *_: inserted.append("special"))
    parents.add(Special())
    key = parents.add(Parent(children=[Child()])).id
    assert (inserted, uow.repository(Child).first().parent_id) == (["special"], key)


class ConstructedSession(orm.Session):
    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        event.listen(self, "do_orm_execute", only_mine)


class FlushingSession(orm.Session):
    def flush(self, objects=None):
        for invoice in self.new:
            invoice.tenant = "flushed"
        super().flush(objects)


@pytest.mark.parametrize(
    ("maker", "reason", "tenants"),
    [
        (ConstructedSession, "session class has a constructor", []),
        (FlushingSession, "session class overrides flush", ["flushed"]),
        (orm.sessionmaker(query_cls=orm.Query), "session option query_cls", ["theirs"]),
    ],
)
def test_customized_session_class_applies_to_repository_calls(uow, reason, tenants):
    invoices = uow.repository(Invoice)
    assert invoices.fallback_reasons == (f"reads: {reason}",)
    invoices.add(Invoice(tenant="theirs"))
    assert [invoice.tenant for invoice in invoices.list()] == tenants


@pytest.mark.parametrize("kind", [LookupError, BaseException])
def test_listener_exception_after_write_prevents_commit(uow, kind):
    def fail(*_):
        raise kind("from the listener")

    with listening(Audit, "after_insert", fail), pytest.raises(kind, match="from the listener"):
        uow.repository(Audit).add(Audit(text="partial"))
    with pytest.raises(MeshStorageError):
        uow.commit()


@pytest.mark.parametrize("call", ["put", "delete"])
def test_row_lost_during_flush_raises_conflict(uow, call):
    def lose_row(_, connection, __):
        connection.execute(sa.text("DELETE FROM invoices"))

    invoices = uow.repository(Invoice)
    invoices.add(Invoice(id=1))
    name, argument = ("before_update", Invoice(id=1, total=5)) if call == "put" else ("before_delete", 1)
    with listening(Invoice, name, lose_row), pytest.raises(ConflictError):
        getattr(invoices, call)(argument)
    with pytest.raises(MeshStorageError):
        uow.commit()


def test_listener_that_always_adds_objects_raises_instead_of_looping(uow, maker):
    event.listen(maker, "after_flush_postexec", lambda session, _: session.add(Audit(text="more")))
    uow.repository(Audit).add(Audit(text="first"))
    with pytest.raises(MeshStorageError) as error:
        uow.commit()
    assert "a listener keeps changing objects" in str(error.value.__cause__)


def test_add_keeps_foreign_key_when_relationship_is_none(uow, maker):
    event.listen(maker, "before_flush", lambda *_: None)
    uow.repository(Customer).add(Customer(id=1))
    uow.repository(Invoice).add(Invoice(id=1, customer_id=1, customer=None))
    assert uow.repository(Invoice).get(1).customer_id == 1


def test_add_of_an_object_of_the_session_stores_no_second_row(uow):
    trucks = uow.repository(Truck)
    trucks.add(trucks.add(Truck(id=1, plate="a")))
    assert trucks.count() == 1


def test_rollback_restores_updated_object_that_then_joined_shared_session(uow):
    trucks = uow.repository(Truck)
    truck = trucks.add(Truck(id=1, plate="old"))
    with undone(uow):
        truck.plate = "new"
        uow.session.add(trucks.update(truck))
    uow.session.flush()
    assert trucks.get(1).plate == "old"


def test_session_stores_string_enum_by_value_and_assigned_timestamp(uow, maker):
    event.listen(maker, "before_flush", lambda *_: None)
    added = uow.nodes.add(node(enum.Enum("Name", {"NORTH": "north"}, type=str).NORTH))
    added.created = created = added.created.replace(year=2000)
    uow.session.expunge(uow.nodes.update(added))
    stored = uow.nodes.get(added.id)
    assert (stored.name, stored.created, added.created) == ("north", created, created)


def test_session_bulk_update_by_key_requires_versions(uow):
    with refused("version", "needs the version of each row"):
        uow.session.execute(sa.update(Invoice), [{"id": 1, "total": 5}])


def test_session_does_not_write_back_unchanged_json_beyond_depth_limit(uow):
    body = '{"a":  ' * 250 + "1" + "}" * 250
    uow.session.execute(sa.text("INSERT INTO memos VALUES (1, CAST(:body AS json), '{}')"), {"body": body})
    memo = uow.session.get(Memo, 1)
    uow.session.flush()
    assert list(memo.body) == ["a"]
    assert uow.session.scalar(sa.text("SELECT body::text FROM memos")) == body


def test_session_flushes_json_changed_in_place_before_bulk_update(uow):
    memo = uow.session.get(Memo, uow.repository(Memo).add(Memo()).id)
    memo.body["a"] = 1
    assert uow.session.execute(sa.update(Memo).values(options={}).returning(Memo.body)).scalar() == {"a": 1}


def test_session_stores_float_metric_like_fast_path(uow, maker):
    first, second = uow.nodes.add_many([node("first"), node("second")])
    fast = uow.routes.add(Route(source_node_id=first.id, target_node_id=second.id, latency_ms=0.1))
    event.listen(maker, "before_flush", lambda *_: None)
    flushed = uow.routes.add(Route(source_node_id=second.id, target_node_id=first.id, latency_ms=0.1))
    assert flushed.latency_ms == uow.routes.get(flushed.id).latency_ms == uow.routes.get(fast.id).latency_ms


def test_execution_options_of_shared_session_apply_to_repository_calls(uow):
    uow.session.execute(sa.text("CREATE SCHEMA north; CREATE TABLE north.audits AS SELECT 1 AS id, 'north' AS text"))
    session = unwrapped(uow.session)
    session = getattr(session, "sync_session", session)
    session.execution_options = session.execution_options.union({"schema_translate_map": {None: "north"}})
    audits = uow.repository(Audit)
    assert audits.fallback_reasons == ("reads: session option execution_options",)
    assert audits.get(1).text == "north"
