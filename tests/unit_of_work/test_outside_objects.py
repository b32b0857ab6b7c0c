"""Objects from outside a transaction never make it read old values, lose an edit or store one twice."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy import Integer, Text, event, orm, select
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.ext.mutable import MutableDict
from sqlalchemy.orm import DeclarativeBase, mapped_column

from mesh_storage import AlreadyExistsError, ConflictError, InvalidInputError, Mesh, Node, Route
from tests.support.helpers import message, node, undone


class Base(orm.DeclarativeBase):
    pass


class Profile(Base):
    __tablename__ = "profiles"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    text = orm.mapped_column(sa.Text)
    account_id = orm.mapped_column(sa.ForeignKey("accounts.id"))
    account = orm.relationship("Account", back_populates="profile")


class Account(Base):
    __tablename__ = "accounts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    balance = orm.mapped_column(sa.Integer)
    note = orm.mapped_column(sa.Text)
    plain = orm.mapped_column(JSONB)
    mutable = orm.mapped_column(MutableDict.as_mutable(JSONB))
    profile = orm.relationship(Profile, uselist=False, back_populates="account", cascade="all, delete-orphan")


@pytest.fixture
def accounts(storage):
    with storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
    repository = storage.repository(Account)
    repository.add(Account(id=1, balance=100, plain={"n": 1}, mutable={"n": 1}, profile=Profile(text="old")))
    return repository


def deposit(raw):
    raw.execute("UPDATE accounts SET balance = balance + 50")


def fail_once(failures):
    if not failures:
        failures.append(1)
        raise ConflictError("try again", retryable=True)


@pytest.mark.parametrize("reads_again", [False, True])
def test_update_shows_the_columns_that_another_client_has_changed(storage, accounts, raw, reads_again):
    account = accounts.get(1)
    deposit(raw)
    account.note = "edited"
    with storage.begin() as uow:
        stored = uow.repository(Account).update(account)
        assert account.balance == 150
        (uow.repository(Account).get(1) if reads_again else stored).balance += 10
    assert accounts.get(1).balance == 160


def test_read_refreshes_a_related_object_that_a_write_has_attached(storage, accounts, raw):
    (profile,) = storage.repository(Profile).list(load=[Profile.account])
    deposit(raw)
    profile.text = "edited"
    with storage.begin() as uow:
        uow.repository(Profile).update(profile)
        uow.repository(Account).get(1).balance += 10
    assert accounts.get(1).balance == 160


@pytest.mark.parametrize("method", ["add", "put"])
def test_write_inserts_an_object_whose_row_a_cascade_has_deleted(storage, method):
    source, target = storage.nodes.add_many([node("a"), node("b")])
    stored = storage.routes.add(Route(source_node_id=source.id, target_node_id=target.id))
    with storage.begin() as uow:
        route = uow.routes.get(stored.id)
        uow.nodes.delete_many(Node.id == target.id)
        uow.nodes.add(target)
        getattr(uow.routes, method)(route)
    assert storage.routes.exists(Route.id == stored.id)


@pytest.mark.parametrize("method", ["add", "put"])
def test_write_cancels_a_pending_deletion(storage, method):
    stored = storage.nodes.add(node())
    with storage.begin() as uow:
        own = uow.nodes.get(stored.id)
        uow.session.delete(own)
        getattr(uow.nodes, method)(own)
    assert storage.nodes.count() == 1


@pytest.mark.parametrize("method", ["put", "update"])
@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize("texts", [["new"], []])
def test_assigned_one_to_one_child_replaces_the_stored_one(storage, accounts, method, is_direct, texts):
    account = Account(id=1, profile=Profile(text="new") if texts else None)
    if is_direct:
        getattr(accounts, method)(account)
    else:
        storage.run(lambda uow: getattr(uow.repository(Account), method)(account))
    assert [profile.text for profile in storage.repository(Profile).list()] == texts


def test_renamed_node_whose_row_is_gone_does_not_overwrite_another(storage):
    renamed, _ = storage.nodes.add_many([node("a", port=1), node("b", port=2)])
    storage.nodes.delete(renamed.id)
    renamed.name = "b"
    with pytest.raises(AlreadyExistsError):
        storage.nodes.put(renamed)
    assert storage.nodes.get_by_name("b").port == 2


@pytest.mark.parametrize("name", ["plain", "mutable"])
def test_change_in_place_of_a_failed_savepoint_is_never_stored(storage, accounts, name):
    account = accounts.get(1)
    with storage.begin() as uow:
        with undone(uow):
            getattr(account, name)["n"] -= 500
            uow.repository(Account).update(account)
        with pytest.raises(InvalidInputError, match=f"Account.{name} was changed in place"):
            uow.repository(Account).update(account)
    assert getattr(accounts.get(1), name) == {"n": 1}


@pytest.mark.parametrize("name", ["plain", "mutable"])
def test_commit_stores_a_change_in_place_of_the_object_that_put_returns(storage, accounts, name):
    with storage.begin() as uow:
        stored = uow.repository(Account).put(Account(id=1, note="put"))
        getattr(stored, name)["n"] = 2
    assert getattr(accounts.get(1), name) == {"n": 2}


def test_rejected_call_keeps_the_edits_of_other_objects(storage):
    _, other = storage.nodes.add_many([node("a"), node("b")])
    with storage.begin() as uow:
        uow.nodes.put(node("a")).port = 2
        other.port = -1
        with suppress(InvalidInputError):
            uow.nodes.update(other)
    assert storage.nodes.get_by_name("a").port == 2


def fail_before_update(uow, account, failures):
    account.plain["n"] += 1
    fail_once(failures)
    uow.repository(Account).update(account)


def test_retry_does_not_repeat_a_change_in_place(storage, accounts):
    account, failures = accounts.get(1), []
    with pytest.raises(InvalidInputError, match="a retry cannot undo"):
        storage.run(lambda uow: fail_before_update(uow, account, failures))
    assert accounts.get(1).plain == {"n": 1}


def test_retry_repeats_a_change_in_place_of_a_merged_object_from_the_start(storage, accounts):
    account, failures = accounts.get(1), []

    def work(uow):
        uow.session.merge(account).plain["n"] += 1
        fail_once(failures)

    storage.run(work)
    assert (account.plain, accounts.get(1).plain) == ({"n": 1}, {"n": 2})


@pytest.mark.parametrize(("is_in_place", "expected_attempts"), [(True, 3), (False, 2)])
def test_retry_stores_a_change_from_before_the_first_attempt(storage, accounts, is_in_place, expected_attempts):
    account, failures, attempts = accounts.get(1), [], []
    if is_in_place:
        account.plain["n"] = 2
    else:
        account.plain = {"n": 2}

    def work(uow):
        attempts.append(1)
        fail_once(failures)
        uow.repository(Account).update(account)

    storage.run(work)
    assert (accounts.get(1).plain, len(attempts)) == ({"n": 2}, expected_attempts)


def test_repeated_handler_does_not_repeat_a_change_in_place(mesh_storage, accounts):
    account, failures, stop = accounts.get(1), [], threading.Event()

    def handle(uow, _delivery):
        account.plain["n"] += 1
        uow.repository(Account).update(account)
        fail_once(failures)
        stop.set()

    mesh_storage.messages.send(message(1))
    mesh_storage.consume("b", handle, stop=stop)
    assert accounts.get(1).plain == {"n": 1}


def test_assignment_that_only_python_considers_equal_is_stored(storage, accounts):
    with storage.begin() as uow:
        uow.repository(Account).get(1).plain = {"n": True}
    assert accounts.get(1).plain["n"] is True


def test_change_in_place_by_a_flush_listener_is_stored(storage, accounts):
    with storage.begin() as uow:
        account = uow.repository(Account).get(1)
        event.listen(uow.session, "before_flush", lambda *_: account.plain.update(n=2))
        account.note = "edited"
    assert accounts.get(1).plain == {"n": 2}


def test_change_in_place_that_comes_too_late_for_the_flush_raises(storage, accounts):
    def audit(_mapper, _connection, account):
        account.plain["n"] = 2

    event.listen(Account, "before_update", audit)
    try:
        with pytest.raises(InvalidInputError, match="call flag_modified"), storage.begin() as uow:
            uow.repository(Account).get(1).note = "edited"
    finally:
        event.remove(Account, "before_update", audit)
    assert accounts.get(1).note is None


def test_concurrent_direct_updates_may_share_an_unchanged_parent(mesh_storage):
    mesh = mesh_storage.meshes.add(Mesh(name="office"))
    mesh_storage.nodes.add_many([node(name, mesh_id=mesh.id) for name in "ab"])
    nodes = mesh_storage.nodes.list(load=[Node.mesh])
    barrier = threading.Barrier(2, timeout=30)

    def meet(*_):
        barrier.wait()

    for edited in nodes:
        edited.port = 5
    event.listen(Node, "before_update", meet)
    try:
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(mesh_storage.nodes.update, nodes))
    finally:
        event.remove(Node, "before_update", meet)
    assert mesh_storage.nodes.count(Node.port == 5) == 2


def test_conflict_of_a_commit_names_the_table(storage, raw):
    stored = storage.nodes.add(node())
    with pytest.raises(ConflictError, match=r"a row of 'nodes' .* read it"), storage.begin() as uow:
        uow.nodes.get(stored.id).port = 1
        raw.execute("UPDATE nodes SET port = 2")


@pytest.mark.parametrize("uses_session", [False, True])
@pytest.mark.parametrize("declared", [{"_html": None}, {"_html": lambda _: "<p>"}, {"__slots__": ("_html",)}])
def test_private_attribute_is_not_stored_in_a_deferred_column(uow, declared, uses_session):
    base = type("Base", (DeclarativeBase,), {})
    columns = {"id": mapped_column(Integer, primary_key=True), "html": mapped_column(Text, deferred=True)}
    model = type("Page", (base,), {"__tablename__": "pages", **columns, **declared})
    base.metadata.create_all(uow.session.connection())
    page = model(id=1)
    if not callable(declared.get("_html")):
        page._html = "not for the database"
    (uow.session if uses_session else uow.repository(model)).add(page)
    assert uow.session.scalars(select(model.html)).all() == [None]


def test_first_one_to_one_child_conflicts_with_one_that_was_added_after_the_commit(storage, accounts, raw):
    accounts.add(Account(id=2))
    with storage.unit_of_work() as uow:
        account = uow.repository(Account).get(2, load=[Account.profile])
        uow.commit()
        raw.execute("INSERT INTO profiles (account_id) VALUES (2)")
        account.profile = Profile()
        with pytest.raises(ConflictError, match=r"Account\.profile"):
            uow.commit()
