"""A mesh that shows a join key is never stored silently as one that admits everyone."""

import copy
import pickle
from contextlib import nullcontext, suppress

import pytest
from sqlalchemy.orm import make_transient

from mesh_storage import AlreadyExistsError, ConflictError, Mesh, MeshStorage, Node
from tests.support.helpers import listening, logged, undone


@pytest.fixture(autouse=True, params=["fast path", "Session"])
def path(request):
    with listening("before_insert", lambda *_: None, Mesh) if request.param == "Session" else nullcontext():
        yield


@pytest.fixture(scope="module")
def second(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as opened:
        yield opened


@pytest.fixture
def other(second):
    second.meshes.delete_many(Mesh.name != "")
    return second


@pytest.fixture
def office(storage):
    mesh = storage.meshes.add(Mesh(name="office", allow_join=True))
    storage.meshes.set_join_key(mesh.id, "secret")
    return storage.meshes.get(mesh.id)


def admitted(storage, mesh):
    return [key for key in ("secret", "a guess", None) if storage.meshes.admits(mesh.id, key)]


def test_add_that_run_retries_keeps_the_join_key(storage, office):
    branch = Mesh(name="branch", allow_join=True, join_key_hash=office.join_key_hash)
    conflicts = [ConflictError("a forced conflict", retryable=True)]

    def work(uow):
        uow.meshes.add(branch)
        if conflicts:
            raise conflicts.pop()

    storage.run(work)
    assert admitted(storage, branch) == ["secret"]


def test_clone_keeps_the_join_key(storage, office):
    make_transient(office)
    office.id, office.name = f"mesh_{1:026}", "clone"
    assert admitted(storage, storage.meshes.add(office)) == ["secret"]


def test_hash_stays_hidden_after_a_failed_add(storage, office):
    with pytest.raises(AlreadyExistsError):
        storage.meshes.add(office)
    assert office.join_key_hash not in vars(office).values()
    assert office.join_key_hash.encode() not in pickle.dumps(office)


@pytest.mark.parametrize(("key", "expected"), [("another", []), (None, ["secret", "a guess", None])])
def test_put_of_an_earlier_read_does_not_undo_set_join_key(storage, office, key, expected):
    storage.meshes.set_join_key(office.id, key)
    with storage.begin() as uow:
        uow.meshes.put(office)
    assert admitted(storage, office) == expected


class AbandonError(Exception):
    """An error of the application."""


def is_open(storage, mesh_id):
    return storage.meshes.admits(mesh_id, None)


@pytest.mark.parametrize("read", ["before", "inside"])
def test_hash_stays_hidden_after_a_put_is_rolled_back(storage, office, read):
    hashed = office.join_key_hash
    with suppress(AbandonError), storage.begin() as uow:
        mesh = office if read == "before" else uow.meshes.get(office.id)
        mesh.description = "changed"
        uow.meshes.put(mesh)
        raise AbandonError
    assert hashed not in vars(mesh).values()
    assert hashed.encode() not in pickle.dumps(mesh)


@pytest.mark.parametrize("how", ["cascade", "session.add"])
def test_retry_keeps_the_join_key_of_a_mesh_that_was_read_back(storage, office, how):
    branch = Mesh(name="branch", allow_join=True, join_key_hash=office.join_key_hash)
    node = Node(name="gw", ip_address="10.0.0.1", mesh=branch) if how == "cascade" else None
    conflicts = [ConflictError("a forced conflict", retryable=True)]

    def work(uow):
        uow.nodes.add(node) if node else uow.session.add(branch)
        uow.meshes.get_by_name("branch")
        if conflicts:
            raise conflicts.pop()

    storage.run(work)
    assert not is_open(storage, storage.meshes.get_by_name("branch").id)


def test_mesh_that_is_meant_to_be_open_logs_nothing(storage, other, office, caplog):
    with storage.begin() as uow:
        uow.meshes.add(Mesh(name="lobby", allow_join=True))
        uow.meshes.put(Mesh(name="lobby", allow_join=True, description="edited"), by=[Mesh.name])
        uow.meshes.put(office)
    other.meshes.put(storage.meshes.get_by_name("lobby"))
    assert logged(caplog, "open_mesh") == []


def read_without_hash(storage, mesh_id, source):
    if source == "deep copy":
        return copy.deepcopy(storage.meshes.get(mesh_id))
    with storage.begin() as uow:
        mesh = uow.session.get(Mesh, mesh_id)
    if source == "clone":
        make_transient(mesh)
    return mesh


@pytest.mark.parametrize("method", ["add", "put"])
def test_copy_keeps_its_join_key_or_warns(storage, other, office, caplog, method):
    for source in (None, "session", "clone", "deep copy"):
        caplog.clear()
        mesh = read_without_hash(storage, office.id, source) if source else office
        with other.unit_of_work() as uow:
            getattr(uow.meshes, method)(mesh)
            assert is_open(uow, office.id) == len(logged(caplog, "open_mesh")) == bool(source)
            uow.rollback()


@pytest.mark.parametrize("source", [None, "session"])
def test_put_warns_if_an_earlier_copy_has_no_key(storage, other, caplog, source):
    mesh = storage.meshes.add(Mesh(name="office", allow_join=True))
    other.meshes.put(storage.meshes.get(mesh.id))
    storage.meshes.set_join_key(mesh.id, "secret")
    other.meshes.put(read_without_hash(storage, mesh.id, source) if source else storage.meshes.get(mesh.id))
    assert is_open(other, mesh.id)
    (record,) = logged(caplog, "open_mesh")
    assert mesh.id in record["message"]


def test_open_mesh_that_returns_to_its_row_logs_nothing(storage, caplog):
    lobby = storage.meshes.add(Mesh(name="lobby", allow_join=True))
    for source in ("session", "clone", "deep copy"):
        mesh = read_without_hash(storage, lobby.id, source)
        mesh.description = source
        with storage.begin() as uow:
            uow.meshes.put(mesh)
        assert storage.meshes.get(lobby.id).description == source
    assert logged(caplog, "open_mesh") == []


def test_put_that_was_rejected_or_rolled_back_keeps_the_hash(other, office):
    with other.begin() as uow:
        with undone(uow):
            uow.meshes.put(Mesh(id=office.id, name="office"))
            with pytest.raises(ConflictError):
                uow.meshes.put(office)
        with undone(uow):
            uow.meshes.put(office)
        uow.meshes.put(office)
    assert admitted(other, office) == ["secret"]


def test_mesh_shows_the_key_that_was_set_last(storage, other, office):
    storage.meshes.set_join_key(office.id, "a guess")
    with storage.begin() as uow:
        mesh = uow.meshes.get(office.id)
        uow.meshes.set_join_key(mesh.id, "secret")
        with undone(uow):
            uow.meshes.set_join_key(mesh.id, None)
    assert mesh.join_key_hash not in vars(mesh).values()
    assert admitted(other, other.meshes.add(mesh)) == ["secret"]


def test_retried_add_of_all_mapped_columns_keeps_the_join_key(other, office):
    mesh = Mesh(**{mapped.key: getattr(office, mapped.key) for mapped in Mesh.__mapper__.column_attrs})
    with other.begin() as uow:
        with undone(uow):
            uow.meshes.add(mesh)
        uow.meshes.add(mesh)
    assert admitted(other, mesh) == ["secret"]


def test_clone_that_a_flush_listener_adds_keeps_the_join_key(other, office):
    make_transient(office)
    with other.begin() as uow, listening("before_flush", lambda session, *_: session.add(office), uow.session):
        uow.session.add(Mesh(name="lobby"))
        uow.session.flush()
    assert office.join_key_hash not in vars(office).values()
    assert admitted(other, office) == ["secret"]
