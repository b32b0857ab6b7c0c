"""`put`, `update` and `patch` store what `Session.merge` or an assignment would, and reads return every row."""

import uuid
from contextlib import suppress
from datetime import UTC
from decimal import Decimal

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy.orm import Session, registry

from mesh_storage import ConflictError, InvalidInputError, MeshStorage, MeshStorageError, Message, Node
from tests.schema.alembic_environment import engine_of
from tests.unit_of_work.parity.models import (
    Comment,
    Customer,
    Draft,
    Embedding,
    Job,
    Member,
    Order,
    Page,
    Peer,
    Port,
    Post,
    Product,
    Role,
    User,
    Vector,
    Wallet,
)

EVENTS = "SELECT text FROM events ORDER BY id"
CALLS = ["put", "update", "patch"]


def write(repository, call, model, **values):
    """Change the row with the key 1."""
    if call == "patch":
        return repository.patch(1, values)
    return getattr(repository, call)(model(id=1, **values))


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("model", "values", "message"),
    [
        (Order, {"status": "draft"}, "a shipped order is final"),
        (Order, {"invoice": "B-2"}, "the invoice of db-2 is final"),
        (Member, {"level": 1}, "a level cannot fall"),
    ],
)
def test_validator_sees_the_stored_row(calling, call, model, values, message):
    with pytest.raises(ValueError, match=message), calling(model) as repository:
        write(repository, call, model, **values)


@pytest.mark.parametrize("call", ["put", "update"])
def test_validator_sees_the_row_of_a_detached_object(storage, calling, raw, call):
    member = storage.repository(Member).get(1)
    member.level = 6
    raw.execute("UPDATE members SET level = 7")
    with pytest.raises(ValueError, match="cannot fall"), calling(Member) as members:
        getattr(members, call)(member)
    assert member.level == 6


@pytest.mark.parametrize("call", CALLS)
def test_listeners_get_the_former_values_and_a_conversion_runs_once(calling, read, call):
    with calling(Order) as orders:
        order = write(orders, call, Order, address="Rome", items=[80], password="a")  # noqa: S106 - a sample
    assert sorted(read(EVENTS)) == ["Oslo -> Rome", "items were [22]"]
    assert read("SELECT password FROM orders") == [order.password] == ["hash(a)"]


@pytest.mark.parametrize("call", CALLS)
def test_listeners_run_on_the_object_that_the_session_holds(storage, read, call):
    with storage.begin() as uow:
        held = uow.repository(Order).get(1)
        assert write(uow.repository(Order), call, Order, address="Rome", items=[80]) is held
    assert sorted(read(EVENTS)) == ["Oslo -> Rome", "items were [22]"]


@pytest.mark.parametrize("call", ["put", "update"])
def test_direct_call_returns_its_argument_with_listeners_too(storage, call):
    order = Order(id=1, address="Rome")
    assert getattr(storage.repository(Order), call)(order) is order
    assert (order.address, order.status) == ("Rome", "shipped")


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("is_held", [False, True])
def test_rejected_call_stores_neither_a_value_nor_an_audit_row(storage, read, call, is_held):
    with storage.begin() as uow:
        held = uow.repository(Order).get(1) if is_held else None
        with pytest.raises(ValueError, match="is final"):
            write(uow.repository(Order), call, Order, address="Rome", status="draft")
        assert held is None or (held.address, held.status) == ("Oslo", "shipped")
    assert (read("SELECT address FROM orders"), read(EVENTS)) == (["Oslo"], [])


def test_put_many_that_a_validator_rejects_cannot_be_committed_in_part(storage, read):
    with pytest.raises(MeshStorageError, match="rolled back"), storage.begin() as uow, suppress(ValueError):
        uow.repository(Member).put_many([Member(id=2, level=1), Member(id=1, level=1)])
    assert read("SELECT id FROM members") == [1]


@pytest.mark.parametrize("call", CALLS)
def test_validators_run_in_the_callers_order_and_spare_its_values(calling, raw, read, call):
    raw.execute("INSERT INTO posts (id, title, slug, is_locked, edits) VALUES (1, 'Old', 'old', false, 0)")
    with calling(Post) as posts:
        write(posts, call, Post, body="a", is_locked=True, title="New", slug="old", login={"password": "a"})
    assert read("SELECT concat_ws(' ', title, slug, edits, login->>'password') FROM posts") == ["New old 1 hash(a)"]


@pytest.mark.parametrize("call", ["put", "update"])
def test_validator_that_has_seen_the_stored_value_does_not_run_again(storage, calling, raw, read, call):
    raw.execute("INSERT INTO posts (id, body, is_locked, edits) VALUES (1, 'a', true, 0)")
    post = storage.repository(Post).get(1)
    post.is_locked = False
    post.body = "b"
    post.is_locked = True
    with calling(Post) as posts:
        getattr(posts, call)(post)
    assert read("SELECT body || edits FROM posts") == ["b1"]


def test_validator_that_keeps_a_history_adds_one_entry(storage, calling, read):
    order = storage.repository(Order).get(1, load=[Order.history])
    order.carrier = "post"
    with calling(Order) as orders:
        orders.update(order)
    assert read(EVENTS) == ["sent with post"]


def test_listener_of_a_library_model_sees_the_stored_node(storage, calling):
    changes = []

    def record(node, value, former, _):
        if sa.inspect(node).persistent:
            changes.append((former, value))

    storage.nodes.add(Node(name="gw-1", ip_address="::1", port=22))
    sa.event.listen(Node.port, "set", record)
    try:
        with calling(Node) as nodes:
            nodes.put(Node(name="gw-1", ip_address="::1", port=80))
    finally:
        sa.event.remove(Node.port, "set", record)
    assert changes == [(22, 80)]


@pytest.mark.parametrize("call", ["put", "update"])
def test_another_spelling_of_a_text_is_stored(calling, read, call):
    with calling(User) as users:
        write(users, call, User, name="Ada Lovelace", email="ada@example.org")
    assert read("SELECT name || ' ' || email FROM users") == ["Ada Lovelace ada@example.org"]


@pytest.mark.parametrize("call", ["put", "update"])
def test_none_for_a_required_column_is_refused(calling, call):
    with pytest.raises(InvalidInputError, match="name"), calling(Role) as roles:
        write(roles, call, Role, name=None)


@pytest.mark.parametrize("call", CALLS)
def test_value_that_compares_item_by_item_is_stored(calling, read, call):
    with calling(Embedding) as embeddings:
        write(embeddings, call, Embedding, vector=Vector([1, 3]))
    assert read("SELECT vector FROM embeddings") == ["1 3"]


@pytest.mark.parametrize("call", ["add", "put"])
@pytest.mark.parametrize("values", [{"id": 50}, {"number": 50}])
def test_value_of_a_generated_identity_is_refused(calling, read, call, values):
    with pytest.raises(InvalidInputError, match="The server generates this column"), calling(Customer) as customers:
        getattr(customers, call)(Customer(name="ada", **values))
    assert read("SELECT id FROM customers") == []


def test_put_updates_the_row_of_a_generated_identity(storage, read):
    customer = storage.repository(Customer).add(Customer(name="ada"))
    storage.repository(Customer).put(Customer(id=customer.id, number=customer.number, name="bob"))
    assert read("SELECT name FROM customers") == ["bob"]


@pytest.mark.parametrize("is_busy", [False, True])
def test_put_many_inserts_a_tree_in_the_callers_order(storage, read, is_busy):
    with storage.begin() as uow:
        if is_busy:  # A pending object makes the call go through the Session.
            uow.session.add(Role(id=3, name="guest"))
        uow.repository(Comment).put_many([Comment(id=9), Comment(id=10, reply_to=9), Comment(id=1, reply_to=10)])
    assert read("SELECT reply_to FROM comments ORDER BY id") == [10, None, 9]


@pytest.mark.parametrize(
    ("model", "key"), [(Job, str(uuid.UUID(int=1))), (Peer, "10.0.0.1"), (Port, "08-00-2B-01-02-03")]
)
def test_key_in_another_form_than_the_servers_finds_the_added_object(storage, read, model, key):
    with storage.begin() as uow:
        repository = uow.repository(model)
        entity = repository.add(model(id=key, hits=1))
        assert repository.get(key) is entity
        assert repository.patch(key, {"hits": 2}) is entity
        assert repository.put(model(id=key, hits=entity.hits + 1)) is entity
        assert repository.get(key, for_update=True) is entity
        entity.hits += 1
    assert read(f"SELECT hits FROM {model.__tablename__}") == [4]


def test_put_stores_a_change_in_place_of_an_object_from_another_session(calling, url, read):
    with Session(engine_of(url)) as session:
        draft = session.get(Draft, 1)
    draft.data["b"] = 2
    with calling(Draft) as drafts:
        drafts.put(draft)
    assert read("SELECT data FROM drafts") == [{"a": 1, "b": 2}]


def test_first_update_of_a_model_stores_a_changed_copy(calling, url, read):
    class Isolated(sqlmodel.SQLModel, registry=registry()):
        pass

    class Unseen(Isolated, table=True):
        __tablename__ = "roles"
        id: int = sqlmodel.Field(primary_key=True)
        name: str

    with Session(engine_of(url)) as session:
        changed = session.get(Unseen, 1).model_copy(update={"name": "guest"}, deep=True)
    with calling(Unseen) as roles:
        roles.update(changed)
    assert read("SELECT name FROM roles WHERE id = 1") == ["guest"]


def test_patch_takes_the_next_version_of_the_application(calling):
    with calling(Page) as pages:
        assert pages.patch(1, {"text": "first"}, if_version=1).version == 1
        with pytest.raises(InvalidInputError, match="needs the next version"):
            pages.patch(1, {"text": "refused"}, if_version=1)
        assert pages.get(1).text == "first"
        pages.patch(1, {"text": "by ada", "version": 2}, if_version=1)
        with pytest.raises(ConflictError):
            pages.patch(1, {"text": "by bob", "version": 2}, if_version=1)
        assert pages.get(1).text == "by ada"


EDITS = {
    "assignment": lambda wallet: setattr(wallet, "balance", 5),
    "equal assignment": lambda wallet: setattr(wallet, "balance", 100),
    "in place": lambda wallet: wallet.options.update(a=1),
}
CHECKED_CALLS = {
    "patch": lambda wallets, version: wallets.patch(1, {"balance": 7}, if_version=version),
    "delete": lambda wallets, version: wallets.delete(1, if_version=version),
}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("call", CHECKED_CALLS)
def test_if_version_is_the_one_from_before_the_pending_edit(storage, read, call, edit):
    with pytest.raises(ConflictError), storage.begin() as uow:
        EDITS[edit](uow.repository(Wallet).get(1))
        CHECKED_CALLS[call](uow.repository(Wallet), 2)
    with storage.begin() as uow:
        wallet = uow.repository(Wallet).get(1)
        EDITS[edit](wallet)
        CHECKED_CALLS[call](uow.repository(Wallet), 1)
    assert read("SELECT balance FROM wallets") == ([7] if call == "patch" else [])


@pytest.mark.parametrize("call", CHECKED_CALLS)
def test_wrong_if_version_leaves_the_transaction_usable(storage, read, call):
    with storage.begin() as uow:
        uow.repository(Wallet).get(1).balance = 5
        with pytest.raises(ConflictError):
            CHECKED_CALLS[call](uow.repository(Wallet), 9)
    assert read("SELECT balance FROM wallets") == [5]


def test_if_version_of_a_node_is_the_one_from_before_its_edit(storage):
    node = storage.nodes.add(Node(name="gw-1", ip_address="::1"))
    with storage.begin() as uow:
        uow.nodes.get(node.id).labels["rack"] = "7"
        uow.nodes.delete(node.id, if_version=node.row_version)
    assert storage.nodes.count() == 0


@pytest.mark.parametrize(("order_by", "expected"), [("name", [1, 3, 5, 2, 4]), ("-name", [5, 3, 1, 4, 2])])
@pytest.mark.parametrize("load", [(), [sa.orm.undefer("*")]])
def test_pages_have_the_nulls_of_a_column_that_is_declared_without_any(calling, order_by, expected, load):
    with calling(Product) as products:
        pages = [products.page(order_by=order_by, limit=2, load=load)]
        while pages[-1].next:
            pages.append(products.page(order_by=order_by, limit=2, load=load, after=pages[-1].next))
    assert [product.id for page in pages for product in page] == expected


def test_numbers_have_the_declared_class_whatever_their_column_is(calling):
    with calling(Product) as products:
        found = [products.get(1), *products.list(), products.add(Product(id=6, name="f"))]
    assert {(type(product.price), type(product.weight)) for product in found} == {(float, Decimal)}
    assert [type(price) for price in found[0].prices] == [float]


def test_messages_have_their_times_in_utc_with_criteria_too(url):
    with MeshStorage.open(url) as storage, storage.unit_of_work() as uow:
        uow.session.execute(sa.text("SET LOCAL TIME ZONE 'Asia/Tokyo'"))
        uow.messages.send(Message(from_node="api", to_node="gw-1", content=b""))
        listed = [*uow.messages.list(), *uow.messages.list(Message.to_node == "gw-1")]
        uow.rollback()
    assert [message.created_at.tzinfo for message in listed] == [UTC, UTC]
