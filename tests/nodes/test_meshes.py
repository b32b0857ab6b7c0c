"""Tests of mesh join keys: the correct key grants admission, and only its hash is stored."""

import pytest
from sqlalchemy import select, text

from mesh_storage import ConfigurationError, Mesh, MeshStorage, NotFoundError, UnitOfWork
from mesh_storage.models.base import new_id
from mesh_storage.models.infrastructure import JOIN_KEY_HASH
from mesh_storage.testing import MeshFactory
from tests.support import reusable_database, sync_api

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
mesh_storage = sync_api.mesh_storage
unchanged = sync_api.unchanged
uow = sync_api.uow


def hash_of(uow: UnitOfWork, mesh_id: str) -> str | None:
    """Query the database for the stored hash of a mesh's join key."""
    return uow.session.scalar(select(JOIN_KEY_HASH).where(Mesh.id == mesh_id))


def test_mesh_update_keeps_join_key(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        mesh = MeshFactory.create(uow=uow, allow_join=True)
        uow.meshes.set_join_key(mesh.id, "secret")
    with storage.begin() as uow:
        mesh = uow.meshes.get(mesh.id)
        mesh.name = "renamed"
        uow.meshes.update(mesh)
        assert [uow.meshes.admits(mesh.id, key) for key in ("secret", None)] == [True, False]


def test_join_key_is_stored_only_as_salted_hash(uow: UnitOfWork) -> None:
    meshes = MeshFactory.create_batch(2, uow=uow)
    for mesh in meshes:
        uow.meshes.set_join_key(mesh.id, "secret")
    hashes = {hash_of(uow, mesh.id) for mesh in meshes}
    assert len(hashes) == 2
    assert all(str(hashed).startswith("scrypt$") for hashed in hashes)
    rows = uow.session.execute(text("SELECT mesh::text FROM mesh")).scalars().all()
    assert not any("secret" in row for row in rows)


@pytest.mark.parametrize("allow_join", [True, False])
@pytest.mark.parametrize("key", ["secret", " ", "x" * 1000, "\u05e9\u05dc\u05d5\u05dd", "\U0001f600", "100%_'\\{}$"])
def test_admits_requires_allow_join_and_correct_join_key(uow: UnitOfWork, key: str, allow_join: bool) -> None:
    mesh = MeshFactory.create(uow=uow, allow_join=allow_join)
    uow.meshes.set_join_key(mesh.id, key)
    assert uow.meshes.admits(mesh.id, key) == allow_join
    for other in (None, "", key + "x", key[:-1], key.upper() + "X"):
        assert not uow.meshes.admits(mesh.id, other)


@pytest.mark.parametrize("key", [None, "", "a guess"])
def test_admits_refuses_to_decide_without_a_join_key(uow: UnitOfWork, key: str | None) -> None:
    assert not uow.meshes.admits(MeshFactory.create(uow=uow, allow_join=False).id, key)
    mesh = MeshFactory.create(uow=uow, allow_join=True)
    with pytest.raises(ConfigurationError, match=rf"{mesh.id}.*set_join_key"):
        uow.meshes.admits(mesh.id, key)


def test_set_join_key_replaces_or_removes_join_key(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        mesh = MeshFactory.create(uow=uow, allow_join=True)
        uow.meshes.set_join_key(mesh.id, "old")
    with storage.begin() as uow:
        uow.meshes.set_join_key(mesh.id, "new")
        assert uow.meshes.get(mesh.id).updated > mesh.updated
        assert [uow.meshes.admits(mesh.id, key) for key in ("old", "new", None)] == [False, True, False]
        uow.meshes.set_join_key(mesh.id, None)
        assert hash_of(uow, mesh.id) is None
        with pytest.raises(ConfigurationError):
            uow.meshes.admits(mesh.id)


def test_join_key_calls_raise_not_found_for_unknown_mesh(uow: UnitOfWork) -> None:
    unknown = new_id("mesh")
    for call in (uow.meshes.set_join_key, uow.meshes.admits):
        with pytest.raises(NotFoundError) as error:
            call(unknown, "secret")
        assert (error.value.entity, error.value.key) == ("Mesh", unknown)
