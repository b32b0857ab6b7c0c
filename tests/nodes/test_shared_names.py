"""Tests of nodes that have the same name in different meshes."""

import itertools

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage import AlreadyExistsError, ConflictError, InvalidInputError, Mesh, MeshStorage, Node
from tests.support.helpers import at_once


@pytest.fixture
def namesakes(storage):
    """Store two nodes named `gw` in different meshes, and a node named `solo`."""
    east, west = storage.meshes.add_many([Mesh(name="east"), Mesh(name="west")])
    named = [("gw", east.id), ("gw", west.id), ("solo", west.id)]
    return storage.nodes.add_many([Node(name=name, ip_address="::1", mesh_id=mesh_id) for name, mesh_id in named])


def report(raw, key, minutes_ago):
    raw.execute(
        "INSERT INTO mesh_node_state (node_id, state, updated_at) VALUES (%s, '1', now() - %s * interval '1 minute')",
        [key, minutes_ago],
    )


def state_keys(storage):
    return {node.id: state and state.node_id for node, state in storage.nodes.with_state(batch_size=1)}


@pytest.mark.parametrize("has_mesh", [True, False])
def test_duplicate_name_in_one_mesh_reports_the_documented_constraint(storage, namesakes, has_mesh):
    storage.nodes.add(Node(name="gw", ip_address="::1"))
    mesh_id = namesakes[0].mesh_id if has_mesh else None
    place = f"in mesh '{mesh_id}'" if has_mesh else "without a mesh"
    with pytest.raises(AlreadyExistsError, match=f"Node.name 'gw' {place}") as raised:
        storage.nodes.add(Node(name="gw", ip_address="::2", mesh_id=mesh_id))
    assert raised.value.constraint == "nodes_node_name_key"


def test_state_under_a_shared_name_belongs_to_no_node(storage, namesakes, raw):
    east, west, solo = namesakes
    report(raw, "gw", 30)
    report(raw, "solo", 20)
    report(raw, west.id, 40)
    assert state_keys(storage) == {east.id: None, west.id: west.id, solo.id: "solo"}
    assert [node.id for node in storage.nodes.list(order_by="last_seen")] == [west.id, solo.id, east.id]
    assert [each.node_id for each in storage.node_states.stale(60, existing=True)] == [west.id, "solo"]
    assert {each.node_id for each in storage.node_states.mark_lost(60)} == {west.id, "solo"}


def test_recent_state_under_a_shared_name_does_not_hide_a_lost_node(storage, namesakes, raw):
    report(raw, namesakes[0].id, 30)
    storage.node_states.put("gw", 1)
    assert [each.node_id for each in storage.node_states.mark_lost(60)] == [namesakes[0].id]


GIVE_UP_NAME = {
    "delete": lambda storage, node: storage.nodes.delete(node.id),
    "rename": lambda storage, node: storage.nodes.update_many(Node.id == node.id, values={"name": "other"}),
    "delete mesh": lambda storage, node: storage.meshes.delete(node.mesh_id),
}


@pytest.mark.parametrize("action", GIVE_UP_NAME)
def test_state_under_a_shared_name_does_not_pass_to_the_remaining_node(storage, namesakes, action):
    east, west, _ = namesakes
    storage.node_states.put("gw", {"from": "east"})
    GIVE_UP_NAME[action](storage, east)
    assert (state_keys(storage)[west.id], storage.node_states.mark_lost(0)) == (None, [])


@pytest.mark.parametrize("deleted", ["first", "second"])
def test_state_from_before_the_name_was_shared_stays_with_the_first_node(storage, namesakes, deleted):
    east, _, first = namesakes
    storage.node_states.put("solo", 1)
    second = storage.nodes.add(Node(name="solo", ip_address="::2", mesh_id=east.mesh_id))
    storage.nodes.delete({"first": first, "second": second}[deleted].id)
    states = state_keys(storage)
    assert (states.get(first.id), states.get(second.id)) == ("solo" if deleted == "second" else None, None)


def test_state_does_not_pass_to_a_node_that_took_the_name_later(storage, namesakes):
    east, _, renamed = namesakes
    storage.node_states.put("new", 1)
    deleted = storage.nodes.add(Node(name="new", ip_address="::2", mesh_id=east.mesh_id))
    storage.nodes.update_many(Node.id == renamed.id, values={"name": "new"})
    storage.nodes.delete(deleted.id)
    assert state_keys(storage)[renamed.id] is None


def test_state_under_an_id_is_kept_when_other_nodes_use_that_id_as_their_name(storage, namesakes):
    east, _, solo = namesakes
    storage.nodes.update_many(Node.name == "gw", values={"name": solo.id})
    storage.node_states.put(solo.id, 1)
    storage.nodes.delete(east.id)
    assert state_keys(storage)[solo.id] == solo.id


def test_state_applies_again_once_the_name_is_unique(storage, namesakes):
    east, west, solo = namesakes
    storage.nodes.delete(west.id)
    storage.node_states.put("gw", 1)
    assert state_keys(storage) == {east.id: "gw", solo.id: None}


def test_name_is_ambiguous_even_if_loader_criteria_hide_the_other_node(mesh_storage_url, namesakes, raw):
    _, west, solo = namesakes
    report(raw, "gw", 30)
    report(raw, "solo", 20)
    maker = orm.sessionmaker()

    @sa.event.listens_for(maker, "do_orm_execute")
    def only_west(executed):
        executed.statement = executed.statement.options(orm.with_loader_criteria(Node, Node.mesh_id == west.mesh_id))

    with MeshStorage.open(mesh_storage_url, session_class=maker) as tenant:
        assert state_keys(tenant) == {west.id: None, solo.id: "solo"}
        assert [node.id for node in tenant.nodes.list(order_by="last_seen")] == [solo.id, west.id]


def test_put_by_name_matches_a_node_in_any_mesh(storage, namesakes):
    solo = namesakes[2]
    given = [Node(name="new", ip_address="::3"), Node(name="solo", ip_address="::2")]
    new, changed = storage.nodes.put_many(given, by=[Node.name])
    assert (changed.id, changed.mesh_id, changed.ip_address) == (solo.id, solo.mesh_id, "::2")
    assert storage.nodes.put(Node(name="new", ip_address="::3", mesh_id=solo.mesh_id), by=Node.name).id == new.id
    assert storage.nodes.get_by_name("new").mesh_id == solo.mesh_id


def test_put_by_name_accepts_a_session_object_and_restores_ids_after_a_rollback(storage, namesakes):
    given = Node(name="solo", ip_address="::2")
    with storage.unit_of_work() as uow:
        loaded = uow.session.get(Node, namesakes[2].id)
        loaded.port = 9
        assert uow.nodes.put(loaded, by=[Node.name]).port == 9
        assert uow.nodes.put(given, by=[Node.name]).id == loaded.id
    assert given.id is None


def test_concurrent_puts_by_name_into_different_meshes_store_one_node(storage, namesakes):
    mesh_ids = itertools.cycle([each.mesh_id for each in namesakes[:2]])
    stored = at_once(
        4, lambda: storage.nodes.put(Node(name="new", ip_address="::2", mesh_id=next(mesh_ids)), by=[Node.name])
    )
    assert {node.id for node in stored} == {storage.nodes.get_by_name("new").id}


def test_put_by_name_rejects_ambiguous_and_repeated_names(storage, namesakes):
    with pytest.raises(ConflictError, match="more than one Node is named 'gw'"):
        storage.nodes.put(Node(name="gw", ip_address="::2"), by=[Node.name])
    repeated = [Node(name="new", ip_address="::2", mesh_id=each.mesh_id) for each in namesakes[:2]]
    with pytest.raises(InvalidInputError, match="same name"):
        storage.nodes.put_many(repeated, by=[Node.name])
    assert [node.ip_address for node in storage.nodes.list()] == ["::1"] * 3


@pytest.mark.parametrize("batch_size", [1, 10])
@pytest.mark.parametrize("uses_session", [False, True])
def test_state_under_an_id_does_not_belong_to_a_node_with_that_name(storage, raw, batch_size, uses_session):
    real = storage.nodes.add(Node(name="gw", ip_address="::1"))
    other = storage.nodes.add(Node(name=real.id, ip_address="::2"))
    report(raw, real.id, 0)
    report(raw, other.id, 30)
    with storage.begin() as uow:
        if uses_session:
            sa.event.listen(getattr(uow.session, "sync_session", uow.session), "do_orm_execute", lambda _: None)
        keys = {node.id: state.node_id for node, state in uow.nodes.with_state(batch_size=batch_size)}
    assert keys == {real.id: real.id, other.id: other.id}
    assert [state.node_id for state in storage.node_states.mark_lost(60)] == [other.id]
    assert [node.id for node in storage.nodes.list(lost=True)] == [other.id]
