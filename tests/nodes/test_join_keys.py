"""The copy of a mesh has its join key, or is refused."""

import copy
import pickle
from contextlib import nullcontext, suppress

import pytest
from sqlalchemy.orm import Session, make_transient

from mesh_storage import AlreadyExistsError, ConflictError, Mesh, MeshStorage, Node
from tests.support.helpers import listening, refused, undone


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


def test_put_of_an_earlier_read_does_not_undo_set_join_key(storage, office):
    storage.meshes.set_join_key(office.id, "a guess")
    storage.meshes.put(copy.copy(office))
    office.version = None
    with pytest.raises(ConflictError, match="another join key"):
        storage.meshes.put(office)
    assert admitted(storage, office) == ["a guess"]

    office.join_key_hash = office.join_key_hash
    assert admitted(storage, storage.meshes.put(office)) == ["secret"]


def test_put_of_an_earlier_read_does_not_revive_a_removed_key(storage, office):
    storage.meshes.set_join_key(office.id, None)
    with pytest.raises(ConflictError, match="another join key"):
        storage.meshes.put(office)
    assert storage.meshes.get(office.id).join_key_hash is None


class AbandonError(Exception):
    """An error of the application."""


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
    assert admitted(storage, storage.meshes.get_by_name("branch")) == ["secret"]


def test_mesh_without_a_key_is_copied(storage, other):
    storage.meshes.add(Mesh(name="lobby", allow_join=True))
    closed = storage.meshes.add(Mesh(name="closed"))
    other.meshes.put(storage.meshes.get_by_name("lobby"))
    other.meshes.add(read_without_hash(storage, closed.id, "session"))
    assert other.meshes.count() == 2


SOURCES = ["session", "clone", "deep copy", "pickle"]


def read_without_hash(storage, mesh_id, source):
    if source == "deep copy":
        return copy.deepcopy(storage.meshes.get(mesh_id))
    if source == "pickle":
        return pickle.loads(pickle.dumps(storage.meshes.get(mesh_id)))  # noqa: S301 - trusted data
    with storage.begin() as uow:
        mesh = uow.session.get(Mesh, mesh_id)
    if source == "clone":
        make_transient(mesh)
    return mesh


def clone(mesh):
    make_transient(mesh)
    return mesh


def write_in_own_session(uow, write):
    with Session(uow.session.connection(), join_transaction_mode="create_savepoint", expire_on_commit=False) as session:
        write(session)
        session.commit()


WRITES = {
    "add": lambda uow, mesh: uow.meshes.add(mesh),
    "put": lambda uow, mesh: uow.meshes.put(mesh),
    "repository": lambda uow, mesh: uow.repository(Mesh).add_many([Mesh(name="lobby"), mesh]),
    "cascade": lambda uow, mesh: uow.nodes.add(Node(name="gw", ip_address="::1", mesh=clone(mesh))),
    "session.add": lambda uow, mesh: uow.session.add(clone(mesh)),
    "session.merge": lambda uow, mesh: uow.session.merge(mesh),
    "own add": lambda uow, mesh: write_in_own_session(uow, lambda session: session.add(clone(mesh))),
    "own merge": lambda uow, mesh: write_in_own_session(uow, lambda session: session.merge(mesh)),
}


@pytest.mark.parametrize("write", WRITES)
def test_copy_keeps_a_join_key_that_was_read(other, office, write):
    with other.begin() as uow:
        WRITES[write](uow, office)
    assert admitted(other, office) == ["secret"]
    assert office.join_key_hash not in vars(office).values()


@pytest.mark.parametrize("write", WRITES)
def test_copy_of_a_mesh_that_was_read_without_its_key_is_refused(storage, other, office, write):
    for source in SOURCES:
        with refused("Mesh.join_key_hash", "meshes.get"), other.begin() as uow:
            WRITES[write](uow, read_without_hash(storage, office.id, source))
    assert other.meshes.count() == 0


def test_refused_merge_leaves_nothing_to_commit(storage, other, office):
    with other.begin() as uow, refused("Mesh.join_key_hash"):
        uow.session.merge(read_without_hash(storage, office.id, "session"))
    assert other.meshes.count() == 0


def test_copy_with_an_assigned_hash_of_none_has_no_key(storage, other, office):
    mesh = read_without_hash(storage, office.id, "session")
    mesh.join_key_hash = None
    assert other.meshes.add(mesh).join_key_hash is None


def test_own_session_adds_an_open_mesh_again_after_a_rollback(storage):
    mesh = Mesh(name="lobby", allow_join=True)
    with storage.begin() as uow, Session(uow.session.connection()) as session:
        with suppress(AbandonError), session.begin_nested():
            session.add(mesh)
            session.flush()
            raise AbandonError
        session.add(mesh)
        session.flush()
    assert storage.meshes.count() == 1


@pytest.mark.parametrize("first_key", [None, "a guess"])
def test_put_over_an_earlier_copy_replaces_its_key(storage, other, first_key):
    mesh = storage.meshes.add(Mesh(name="office", allow_join=True))
    storage.meshes.set_join_key(mesh.id, first_key)
    other.meshes.put(storage.meshes.get(mesh.id))
    storage.meshes.set_join_key(mesh.id, "secret")
    with refused("Mesh.join_key_hash"):
        other.meshes.put(read_without_hash(storage, mesh.id, "session"))
    with pytest.raises(ConflictError, match="version"):
        other.meshes.put(storage.meshes.get(mesh.id))
    mesh = storage.meshes.get(mesh.id)
    mesh.version = None
    other.meshes.put(mesh)
    assert admitted(other, mesh) == ["secret"]
    assert mesh.join_key_hash not in vars(mesh).values()


def test_put_over_a_mesh_of_the_same_name_gives_it_the_key(other, office):
    namesake = other.meshes.add(Mesh(name="office"))
    other.meshes.put(office, by=[Mesh.name])
    assert admitted(other, namesake) == ["secret"]


def test_mesh_without_its_hash_returns_to_its_row(storage, office):
    for source in SOURCES:
        mesh = read_without_hash(storage, office.id, source)
        mesh.description = source
        storage.meshes.put(mesh)
        assert storage.meshes.get(office.id).description == source
    assert admitted(storage, office) == ["secret"]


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
