"""Only `set_join_key` and `admits` touch the hash of a join key. test_meshes.py tests their results."""

import copy
import logging
import pickle

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, make_transient, with_loader_criteria

from mesh_storage import (
    ConfigurationError,
    ConflictError,
    Mesh,
    MeshStorage,
    MeshStorageError,
    Node,
    NotFoundError,
    backup,
)
from tests.support import both_apis
from tests.support.both_apis import unwrapped
from tests.support.helpers import executed, listening, refused, undone
from tests.support.schema_helpers import server

storage = both_apis.storage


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


def test_attribute_raises_and_names_the_remedy():
    mesh = Mesh(name="office")
    with pytest.raises(AttributeError, match="set_join_key"):
        mesh.join_key_hash = None
    for owner in (mesh, Mesh):
        with pytest.raises(AttributeError, match="set_join_key"):
            str(owner.join_key_hash)
    with pytest.raises(TypeError, match="join_key_hash"):
        Mesh(name="office", join_key_hash=None)


@pytest.mark.parametrize("name", ["join_key_hash", "mesh_join_key_hash"])
def test_name_from_a_client_cannot_sort_by_the_hash_or_assign_it(storage, office, name):
    for order in (name, sa.desc(name)):
        with refused("order_by"):
            storage.meshes.page(order_by=order)
    with refused("values"):
        storage.meshes.update_many(Mesh.id == office.id, values={name: None})


def test_audit_listener_does_not_see_the_hash(storage, office):
    seen = []

    def audit(session, *_):
        for mesh in session:
            seen.extend((attribute.key, attribute.history) for attribute in sa.inspect(mesh).attrs)
            seen.append(dict(vars(mesh)))

    def audit_statement(execution):
        seen.append((str(execution.statement), execution.parameters))

    with (
        listening("before_flush", audit, Session),
        listening("do_orm_execute", audit_statement, Session),
        storage.begin() as uow,
    ):
        mesh = uow.meshes.get(office.id)
        uow.meshes.set_join_key(mesh.id, "a guess")
        mesh.description = "audited"
        assert admitted(uow, mesh) == ["a guess"]
    assert "audited" in repr(seen)
    assert "scrypt" not in repr(seen)
    assert "join_key" not in repr(seen)


def test_hash_is_absent_from_objects_changes_mirrors_and_logs(storage, office, caplog):
    caplog.set_level(logging.DEBUG, "mesh_storage")
    cursor = storage.changes.cursor()
    storage.meshes.set_join_key(office.id, "a guess")
    assert admitted(storage, office) == ["a guess"]
    (change,) = storage.changes.since(cursor, ["meshes"]).changes
    with storage.mirror("meshes") as mirror:
        meshes = [storage.meshes.get(office.id), change.entry, *mirror.values()]
    assert [mesh.name for mesh in meshes] == ["office"] * 3
    assert b"scrypt" not in pickle.dumps(meshes)
    assert "mesh_join_key_hash" in caplog.text
    assert "scrypt" not in repr([*map(vars, caplog.records)])


def test_error_of_set_join_key_omits_the_hash(storage, office, raw):
    raw.execute("ALTER TABLE mesh ADD CONSTRAINT keyless CHECK (mesh_join_key_hash IS NULL) NOT VALID")
    with pytest.raises(MeshStorageError, match="keyless") as error:
        storage.meshes.set_join_key(office.id, "a guess")
    assert "scrypt" not in f"{error.value} {vars(error.value)}"


def test_admits_reads_the_flag_and_the_hash_with_one_statement(storage, office):
    with executed() as statements:
        assert storage.meshes.admits(office.id, "secret")
    assert len([statement for statement in statements if "FROM mesh " in statement]) == 1


def test_admits_ignores_the_outdated_flag_of_a_held_mesh(storage, office, raw):
    with storage.begin() as uow:
        held = uow.meshes.get(office.id)
        raw.execute("UPDATE mesh SET allow_join = false")
        assert admitted(uow, held) == []


def test_stored_text_that_is_no_hash_admits_nobody(storage, office, raw):
    raw.execute("UPDATE mesh SET mesh_join_key_hash = 'secret'")
    assert admitted(storage, office) == []


def test_pending_mesh_gets_a_key(storage):
    with storage.begin() as uow:
        uow.session.add(mesh := Mesh(id=f"mesh_{1:026}", name="office", allow_join=True))
        uow.meshes.set_join_key(mesh.id, "secret")
    assert admitted(storage, mesh) == ["secret"]


@pytest.mark.parametrize("is_edited_before", [False, True])
def test_held_mesh_can_be_edited_after_set_join_key(storage, office, is_edited_before):
    with storage.begin() as uow:
        held = uow.meshes.get(office.id)
        if is_edited_before:
            held.public_key = "before"
        uow.meshes.set_join_key(held.id, "a guess")
        held.description = "after"
    stored = storage.meshes.get(office.id)
    assert (stored.description, stored.public_key) == ("after", "before" if is_edited_before else "")
    assert admitted(storage, office) == ["a guess"]


def test_set_join_key_does_not_hide_the_change_of_another_writer(storage, office, raw):
    with storage.unit_of_work() as uow:
        held = uow.meshes.get(office.id)
        raw.execute("UPDATE mesh SET mesh_description = 'theirs'")
        uow.meshes.set_join_key(held.id, "a guess")
        held.description = "ours"
        with pytest.raises(ConflictError):
            uow.commit()


def test_held_mesh_can_be_edited_after_set_join_key_without_autoflush(storage, office):
    with storage.begin() as uow:
        session = unwrapped(uow.session)
        getattr(session, "sync_session", session).autoflush = False
        held = uow.meshes.get(office.id)
        uow.meshes.set_join_key(held.id, "a guess")
        held.description = "after"
    assert storage.meshes.get(office.id).description == "after"


def test_rollback_restores_the_key_and_the_version(storage, office):
    with storage.begin() as uow:
        held = uow.meshes.get(office.id)
        with undone(uow):
            uow.meshes.set_join_key(held.id, None)
        uow.meshes.get(office.id).description = "changed"
    assert admitted(storage, office) == ["secret"]


def test_put_of_an_earlier_read_does_not_undo_set_join_key(storage, office):
    storage.meshes.set_join_key(office.id, "a guess")
    office.version = None
    office.description = "changed"
    storage.meshes.put(office)
    assert admitted(storage, office) == ["a guess"]


def test_session_filter_hides_a_mesh_from_both_calls(storage, office):
    def hide_office(execution):
        execution.statement = execution.statement.options(with_loader_criteria(Mesh, Mesh.name != "office"))

    lobby = storage.meshes.add(Mesh(name="lobby", allow_join=True))
    with listening("do_orm_execute", hide_office, Session), storage.begin() as uow:
        for call in (uow.meshes.set_join_key, uow.meshes.admits, storage.meshes.set_join_key, storage.meshes.admits):
            with pytest.raises(NotFoundError):
                call(office.id, "a guess")
        uow.meshes.set_join_key(lobby.id, "secret")
        assert admitted(uow, lobby) == ["secret"]
    assert admitted(storage, office) == ["secret"]


@pytest.mark.parametrize("open_storage", ["sync"], indirect=True)  # Only this side has the service's role.
@pytest.mark.parametrize("readable", [False, True])
def test_row_security_applies_to_both_calls(storage, office, raw, readable):
    raw.execute("ALTER TABLE mesh ENABLE ROW LEVEL SECURITY")
    raw.execute(f"CREATE POLICY reading ON mesh FOR SELECT USING ({readable})")
    with pytest.raises(NotFoundError):
        storage.meshes.set_join_key(office.id, "a guess")
    if readable:
        assert admitted(storage, office) == ["secret"]
    else:
        with pytest.raises(NotFoundError):
            storage.meshes.admits(office.id, "secret")


def clone(mesh):
    make_transient(mesh)
    return mesh


WRITES = {
    "add": lambda uow, mesh: uow.meshes.add(mesh),
    "put": lambda uow, mesh: uow.meshes.put(mesh),
    "deep copy": lambda uow, mesh: uow.meshes.add(copy.deepcopy(mesh)),
    "cascade": lambda uow, mesh: uow.nodes.add(Node(name="gw", ip_address="::1", mesh=clone(mesh))),
    "session.add": lambda uow, mesh: uow.session.add(clone(mesh)),
    "session.merge": lambda uow, mesh: uow.session.merge(mesh),
}


@pytest.mark.parametrize("write", WRITES)
def test_copy_makes_admits_raise_until_it_gets_a_key(other, office, write):
    with other.begin() as uow:
        WRITES[write](uow, office)
    with pytest.raises(ConfigurationError, match="set_join_key"):
        other.meshes.admits(office.id, "secret")
    other.meshes.set_join_key(office.id, "secret")
    assert admitted(other, office) == ["secret"]


@pytest.mark.heavy
def test_backup_keeps_the_key(mesh_storage_url, mesh_storage_databases, office, tmp_path):
    backup.backup(server(mesh_storage_url), tmp_path / "backup")
    with mesh_storage_databases.fresh(with_schema=False) as url:
        backup.restore(server(url), tmp_path / "backup")
        with MeshStorage.open(url) as restored:
            assert admitted(restored, office) == ["secret"]
