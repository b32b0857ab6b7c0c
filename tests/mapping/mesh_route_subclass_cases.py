"""Subclasses of `Mesh` and `Route` with application columns. test_model_subclasses.py runs these tests."""

import copy
import pickle

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Mapped, mapped_column

from mesh_storage import ConflictError, Mesh, Route
from tests.support.helpers import node


class Tenant(Mesh):
    plan: Mapped[str | None] = mapped_column(default=None)


class Reseller(Tenant):
    margin: Mapped[int | None] = mapped_column(default=None)


class Tunnel(Route):
    cipher: Mapped[str | None] = mapped_column(default=None)


@pytest.fixture
def uow(storage):
    """Yield a unit of work in which the subclass columns exist; its rollback drops the columns again."""
    with storage.unit_of_work() as uow:
        uow.session.execute(text("ALTER TABLE mesh ADD plan varchar, ADD margin int"))
        uow.session.execute(text("ALTER TABLE routes ADD cipher varchar"))
        yield uow


@pytest.mark.parametrize("model", [Mesh, Tenant, Reseller])
def test_join_key_hash_is_absent_from_vars_and_pickles(uow, model):
    repository = uow.repository(model)
    key = repository.add(model(name="acme")).id
    repository.set_join_key(key, "s3cret")
    stored = uow.session.scalar(text("SELECT mesh_join_key_hash FROM mesh"))
    read = [repository.get(key), repository.get_by_name("acme"), *repository.page().items, *repository.stream()]
    read += [repository.put(model(id=key, name="acme")), copy.copy(read[0])]
    for each in [*read, uow.session.get(model, key)]:
        assert stored not in repr(vars(each))
        assert stored.encode() not in pickle.dumps(each)


@pytest.mark.parametrize("model", [Mesh, Tenant, Reseller])
def test_mesh_update_after_set_join_key_succeeds_and_keeps_new_key(uow, model):
    repository = uow.repository(model)
    uow.session.expunge(stale := repository.add(model(name="acme", allow_join=True)))
    mesh = repository.get(stale.id)
    repository.set_join_key(mesh.id, "s3cret")
    mesh.description = "changed"
    repository.update(mesh)
    assert (repository.admits(mesh.id, "s3cret"), repository.admits(mesh.id, "wrong")) == (True, False)
    with pytest.raises(ConflictError):
        repository.update(stale)
    with pytest.raises(AttributeError, match="set_join_key"):
        mesh.join_key_hash = None


def test_route_subclass_repository_has_between_and_for_node(uow):
    a, b = uow.nodes.add_many([node("a"), node("b")])
    tunnels = uow.repository(Tunnel)
    tunnels.add(Tunnel(source_node_id=a.id, target_node_id=b.id, bidirectional=True, cipher="aes"))
    assert [each.cipher for each in [*tunnels.between(b.id, a.id), *tunnels.for_node(a.id)]] == ["aes", "aes"]
    assert [type(each) for each in uow.routes.for_node(b.id)] == [Route]
