"""Which tenant a call, a unit of work or a stream gets, and what happens without one or under another."""

from contextlib import suppress
from contextvars import ContextVar
from enum import Enum, IntEnum, StrEnum
from uuid import UUID

import pytest
from sqlalchemy import make_url, select, text
from sqlalchemy.orm import Session

from mesh_storage import (
    AlreadyExistsError,
    ConfigurationError,
    ConflictError,
    Mesh,
    MeshStorage,
    Node,
    SerializationError,
)
from tests.repositories.test_round_trips import UNITS, wire
from tests.support.helpers import Undo, listening, message, node, refused
from tests.support.platforms import needs_linux
from tests.support.repository_calls import METHODS, NODE, fill
from tests.tenants.variable.conftest import TENANT, Site, Token, as_tenant, only_sync, with_both_policies

__all__ = ["wire"]

SETTING = text("SELECT current_setting('app.tenant')")
SHARED = ("runtime_config.", "consensus_log.", "changes.cursor")
Color = Enum("Color", {"RED": "red"}, type=str)
Size = IntEnum("Size", {"SEVEN": 7})
Shade = StrEnum("Shade", {"BLUE": "blue"})


def test_tenant_is_stored_as_its_text(storage, raw):
    names = {Color.RED: "red", Shade.BLUE: "blue", Size.SEVEN: "7", 0: "0", UUID(int=1): str(UUID(int=1))}
    names |= {name: name for name in ("o'neil", "a\\b", "%s :x", "Zürich", " ")}
    for number, (value, name) in enumerate(names.items()):
        with TENANT.set(value):
            storage.state.put(f"direct-{number}", b"")
            with storage.begin() as uow:
                assert uow.session.scalar(SETTING) == name
                assert uow.state.count() == 1
    assert {tenant for (tenant,) in raw.execute("SELECT tenant FROM mesh_state")} == {*names.values()}


def test_invalid_tenant_is_rejected(storage):
    for value in "mesh_storage", "a\0b", "a\nb", True, 1.5, b"red", object():
        with TENANT.set(value):
            with refused("tenant"):
                storage.state.find("a")
            with refused("tenant"), storage.begin():
                pass


def test_default_of_the_variable_is_a_tenant(service_url):
    with MeshStorage.open(service_url, tenant=ContextVar("tenant", default="red")) as storage:
        assert storage.repository(Site).add(Site(name="a")).tenant == "red"


def test_tenant_must_be_a_context_variable(service_url):
    with refused("tenant"):
        MeshStorage.open(service_url, tenant="red")


@with_both_policies
def test_default_of_the_connection_is_no_tenant(open_storage, service_url):
    url = make_url(service_url).update_query_dict({"options": "-capp.tenant=red"}).render_as_string(hide_password=False)
    with open_storage(url) as storage:
        as_tenant("red", storage.state.put, "a", b"")
        for nothing in None, "":
            with TENANT.set(nothing), storage.begin() as uow:
                assert uow.session.scalar(SETTING) == ""
        with pytest.raises(ConfigurationError):
            storage.state.find("a")


@only_sync
@with_both_policies
@pytest.mark.parametrize("has_listener", [False, True], ids=["precompiled", "Session"])
def test_every_call_on_an_isolated_table_needs_a_tenant(open_storage, service_url, has_listener):
    class Own(Session):
        pass

    if has_listener:
        listening("do_orm_execute", lambda _: None, Own).__enter__()
    with open_storage(service_url, pool_size=1, session_class=Own) as storage:
        with TENANT.set("red"), storage.begin() as uow:
            fill(uow)
        unrefused = []
        for name, (work, _) in METHODS.items():
            with TENANT.set("red"), storage.unit_of_work() as uow:
                work(uow)
                uow.rollback()
            try:
                with storage.unit_of_work() as uow:
                    work(uow)
                    uow.rollback()
            except ConfigurationError:
                continue
            unrefused.append(name)
    assert unrefused == [name for name in METHODS if name.startswith(SHARED)]


@with_both_policies
def test_direct_call_without_a_tenant_raises_even_if_no_row_matches(storage):
    sites = storage.repository(Site)
    calls = [
        lambda: sites.find("a"),
        lambda: sites.list(Site.floors > 1),
        lambda: sites.update_many(Site.floors > 1, values={"floors": 1}),
        lambda: sites.delete_many(Site.floors > 1),
        lambda: storage.state.find("a"),
        lambda: storage.messages.claim("a"),
        lambda: storage.messages.claim("a", wait=0.01),
        lambda: storage.messages.wait_for_results("a", timeout=0),
        lambda: storage.node_states.mark_lost(0),
        lambda: [*storage.nodes.stream()],
        storage.maintain,
    ]
    for call in calls:
        for _ in range(7):  # The server then caches the plan, which raises only if it meets a row.
            as_tenant("red", call)
        with pytest.raises(ConfigurationError, match="no tenant is selected"):
            call()
    for call in (
        lambda: sites.add(Site(name="a")),
        lambda: sites.put(Site(name="a")),
        lambda: sites.delete("a"),
        lambda: sites.patch("a", {"floors": 2}),
        lambda: next(storage.watch("nodes")),
        lambda: storage.consume("jobs", print),
        lambda: storage.messages.claim("a", wait=60),
    ):
        with pytest.raises(ConfigurationError, match="no tenant is selected"):
            call()


def test_sql_without_a_tenant_raises_when_it_meets_a_row(storage):
    as_tenant("red", storage.nodes.add, node())
    with pytest.raises(ConfigurationError, match="no tenant is selected"), storage.begin() as uow:
        uow.session.execute(text("SELECT * FROM nodes"))


def test_shared_tables_need_no_tenant(storage):
    storage.repository(Token).add(Token(digest="a", owner="red"))
    storage.runtime_config.put("a", 1)
    with TENANT.set("blue"):
        assert storage.repository(Token).get("a").owner == "red"
        assert storage.runtime_config.value("a", 0) == 1


def test_unit_keeps_the_tenant_under_which_it_was_opened(storage):
    with TENANT.set("red"), storage.begin() as uow, TENANT.set(None):
        uow.state.put("a", b"")
        uow.commit()
        assert uow.session.scalar(SETTING) == "red"
        uow.session.rollback()
        assert uow.session.scalar(SETTING) == "red"
        uow.session.add(Site(name="a"))
    assert as_tenant("red", storage.repository(Site).count) == 1


@pytest.mark.parametrize(
    "use", [lambda uow: uow.session.add(Site(name="a")), lambda uow: uow.repository(Site).add(Site(name="a"))]
)
def test_unit_without_a_tenant_gets_that_of_its_first_use(storage, use):
    with storage.begin() as uow:
        as_tenant("red", use, uow)
        with TENANT.set("blue"), refused("tenant", "another tenant"):
            uow.state.count()
    assert as_tenant("red", storage.repository(Site).get, "a").tenant == "red"


def test_use_under_another_tenant_raises_and_leaves_the_unit_intact(storage):
    with TENANT.set("red"), storage.begin() as uow:
        session = uow.session
        sites = uow.repository(Site)
        site = sites.add(Site(name="a"))
        uses = [
            uow.state.count,
            uow.commit,
            lambda: uow.state.put("a", b""),
            lambda: uow.session,
            lambda: sites.get("a"),
            lambda: sites.add(Site(name="b")),
            lambda: sites.delete("a"),
            lambda: session.get(Site, "a"),
            lambda: session.add(Site(name="c")),
            lambda: session.delete(site),
            lambda: session.execute(select(Site)),
        ]
        for use in uses:
            with TENANT.set("blue"), refused("tenant"):
                use()
        site.floors = 2
        TENANT.set("blue")  # The end of the block is no use.
    assert [(site.name, site.floors) for site in as_tenant("red", storage.repository(Site).list)] == [("a", 2)]


def test_savepoint_ends_under_another_tenant(storage):
    with TENANT.set("red"), storage.begin() as uow:
        with uow.savepoint():
            uow.session.add(Site(name="kept"))
            TENANT.set("blue")
        TENANT.set("red")
        with pytest.raises(Undo), uow.savepoint():
            uow.repository(Site).add(Site(name="undone"))
            TENANT.set("blue")
            raise Undo
        with refused("tenant"):
            uow.state.count()
    assert [site.name for site in as_tenant("red", storage.repository(Site).list)] == ["kept"]


def test_unit_that_has_sent_a_statement_cannot_get_a_tenant(storage):
    with storage.begin() as uow:
        uow.repository(Token).find("a")
        uow.commit()
        with TENANT.set("red"), refused("tenant", "without a tenant"):
            uow.state.count()


def test_stream_keeps_its_tenant(storage):
    for tenant in "red", "blue":
        as_tenant(tenant, storage.state.put_many, {f"{number}-{tenant}": b"" for number in range(3)})
    entries = as_tenant("red", storage.state.stream, batch_size=1)
    assert [next(entries).key, next(entries).key] == ["0-red", "1-red"]
    with TENANT.set("blue"), refused("tenant", "stream"):
        next(entries)


def test_subscription_keeps_its_tenant(storage):
    for tenant in "blue", "red":
        as_tenant(tenant, storage.messages.send, message(tenant))
    deliveries = as_tenant("red", storage.messages.subscribe, "b")
    assert next(deliveries).message.id == "m-red"
    with TENANT.set("blue"), refused("tenant", "subscription"):
        next(deliveries)


@only_sync
def test_each_attempt_of_run_begins_as_the_same_tenant(storage):
    attempts = []

    def work(uow):
        attempts.append(TENANT.get())
        uow.state.put("a", b"")
        TENANT.set("blue")
        if len(attempts) == 1:
            raise SerializationError

    as_tenant("red", storage.run, work)
    assert (attempts, as_tenant("red", storage.state.count)) == (["red", "red"], 1)


def test_no_connection_keeps_a_tenant(service_url):
    with MeshStorage.open(service_url, tenant=TENANT) as storage:
        with TENANT.set("red"):
            storage.state.put("a", b"")
            storage.state.get("a")
            storage.run(lambda uow: uow.nodes.count())
        (connection,) = storage._pool._idle
        assert connection.execute("SELECT current_setting('app.tenant')").fetchone() == ("",)


def test_sql_of_a_statement_listener_has_the_tenant(storage):
    seen = []

    def note(connection, _cursor, statement, *_):
        if "mesh_state" in statement:
            seen.append(connection.scalar(text("SELECT current_setting('app.tenant', true)")))

    with TENANT.set("red"), listening("before_cursor_execute", note):
        storage.state.find("a")
        storage.state.put("a", b"")
    assert seen == ["red", "red"]


@with_both_policies
def test_key_of_another_tenant_is_a_conflict(storage):
    writes = [
        lambda: storage.state.put("a", b""),
        lambda: storage.state.put("b", b"", if_version=0),
        lambda: storage.state.put_many({"c": b""}),
        lambda: storage.node_states.merge("a", {}),
        lambda: storage.node_states.put("b", {}),
        lambda: storage.routing_table.put("a", {}),
        lambda: storage.routing_table.replace_all({"b": {}}, prefix="b"),
        lambda: storage.messages.send(message(1)),
        lambda: storage.messages.store(message(2)),
        lambda: storage.messages.send_many([message(3)]),
        lambda: storage.messages.send(message(TENANT.get()), key="upgrade"),
        lambda: storage.meshes.add(Mesh(name="a")),
        lambda: storage.meshes.put(Mesh(name="b"), by=[Mesh.name]),
        lambda: storage.nodes.put(Node(id=NODE, name=TENANT.get(), ip_address="10.0.0.1")),
        lambda: storage.repository(Site).put(Site(name="a")),
        lambda: storage.repository(Site).put_many([Site(name="b"), Site(name="c")]),
    ]
    accepted = []
    for number, write in enumerate(writes):
        as_tenant("red", write)
        with suppress(AlreadyExistsError, ConflictError):
            as_tenant("blue", write)
            accepted.append(number)
    assert accepted == []


def test_row_that_names_another_tenant_is_invalid(storage):
    with TENANT.set("red"), refused("tenant"):
        storage.repository(Site).add(Site(name="a", tenant="blue"))


@needs_linux("psycopg's protocol trace")
@only_sync
def test_tenant_costs_no_round_trip(wire, storage):
    with TENANT.set("red"):
        for options, work, cost in UNITS.values():

            def run(options=options, work=work):
                with storage.begin(**options) as uow:
                    work(uow)

            run()
            assert wire.cost_of(run).round_trips == cost.round_trips
        assert wire.cost_of(lambda: storage.state.find("a")).round_trips == 1
        assert wire.cost_of(lambda: storage.state.put("a", b"")).round_trips == 1
