"""Tests of `patch`, and of `delete` with `if_version`."""

from contextlib import suppress

import pytest
from sqlalchemy import event
from sqlalchemy.orm import with_loader_criteria

from mesh_storage import AlreadyExistsError, ConflictError, InvalidInputError, Node, NotFoundError
from tests.admin.models import GasMeter, Gateway, Site
from tests.support.helpers import at_once, listening, node, refused


@pytest.fixture
def site(storage):
    return storage.repository(Site).add(Site(name="ams", contact="noc", options={"a": 1}))


@pytest.fixture
def gateway(storage, site):
    return storage.repository(Gateway).add(Gateway(site_id=site.id, slot=1))


def test_patch_changes_only_the_named_columns(site, repositories):
    sites = repositories.repository(Site)
    patched = sites.patch(site.id, {"racks": 3, Site.contact: None}, if_version=1)
    for found in (patched, sites.get(site.id)):
        assert (found.name, found.racks, found.contact, found.options, found.version) == ("ams", 3, None, {"a": 1}, 2)


@pytest.mark.parametrize("values", [{}, {"name": "ams"}])
def test_patch_without_a_change_keeps_the_version_but_compares_it(site, repositories, values):
    sites = repositories.repository(Site)
    assert sites.patch(site.id, values, if_version=1).version == 1
    for other in (0, 2):
        with pytest.raises(ConflictError) as conflict:
            sites.patch(site.id, values, if_version=other)
        assert conflict.value.actual == 1


@pytest.mark.parametrize("name", ["id", "version", "site_name", "metadata", "__class__"])
def test_patch_refuses_a_name_that_is_no_writable_column(site, repositories, name):
    with refused(f"Site.{name}"):
        repositories.repository(Site).patch(site.id, {"racks": 1, name: 5})
    assert repositories.repository(Site).get(site.id).racks == 0


def test_patch_refuses_the_primary_key_of_a_joined_table(storage):
    meters = storage.repository(GasMeter)
    meter = meters.add(GasMeter())
    with refused("GasMeter.meter_id"):
        meters.patch(meter.id, {"meter_id": meter.id + 1})


def test_patch_refuses_a_version_that_cannot_be_compared(gateway, repositories):
    with refused("if_version"):
        repositories.repository(Site).patch(gateway.site_id, {}, if_version="1")
    with refused("if_version", "has no version"):
        repositories.repository(Gateway).patch(gateway.id, {}, if_version=1)
    with refused("if_version", "has no version"):
        repositories.repository(Gateway).delete(gateway.id, if_version=1)


def test_patch_of_a_missing_row_raises(repositories):
    with pytest.raises(NotFoundError):
        repositories.repository(Site).patch(404, {"racks": 1})


def test_patch_does_not_find_a_row_that_loader_criteria_hide(site, repositories):
    sites = repositories.repository(Site)
    with pytest.raises(NotFoundError):
        sites.patch(site.id, {"racks": 1}, load=[with_loader_criteria(Site, Site.country == "de")])
    moved = sites.patch(site.id, {"country": "de"}, load=[with_loader_criteria(Site, Site.country == "nl")])
    assert (moved.country, moved.racks, moved.version) == ("de", 0, 2)


def test_patch_runs_validators_and_listeners(gateway, repositories):
    def move(_mapper, _connection, target):
        target.slot += 10

    with listening("before_update", move, Gateway):
        patched = repositories.repository(Gateway).patch(gateway.id, {"firmware": "V2"})
    assert (patched.firmware, patched.slot) == ("v2", 11)
    assert not event.contains(Gateway, "before_update", move)


def test_rejected_patch_leaves_nothing_for_the_commit(storage, site, gateway):
    with storage.begin() as uow:
        held = uow.repository(Gateway).get(gateway.id)
        with pytest.raises(ValueError, match="must start with v"):
            uow.repository(Gateway).patch(gateway.id, {"slot": 7, "firmware": "2"})
        with refused("Site.name"):
            uow.repository(Site).patch(site.id, {"racks": 7, "name": "x" * 21})
        assert held.slot == 1
        held.firmware = "v3"
    stored = storage.repository(Gateway).get(gateway.id, load=[Gateway.site])
    assert (stored.slot, stored.firmware, stored.site.racks, stored.site.version) == (1, "v3", 0, 1)


def test_patch_names_the_field_that_the_server_rejects(storage, site):
    sites = storage.repository(Site)
    sites.add(Site(name="fra"))
    with pytest.raises(AlreadyExistsError) as taken:
        sites.patch(site.id, {"name": "fra"})
    assert taken.value.field == "Site.name"
    with refused("Site.uplink"):
        sites.patch(site.id, {"uplink": "nowhere"})
    with refused("Site.name"):
        sites.patch(site.id, {"name": None})


def test_patch_loads_the_relationship_of_the_new_foreign_key(storage, gateway, repositories):
    other = storage.repository(Site).add(Site(name="fra"))
    gateways = repositories.repository(Gateway)
    before = gateways.get(gateway.id, load=[Gateway.site])
    assert before.site.name == "ams"
    assert gateways.patch(gateway.id, {"site_id": other.id}, load=[Gateway.site]).site.name == "fra"


def test_patch_compares_the_row_and_not_an_object_that_the_block_holds(storage, raw, site):
    with storage.begin() as uow:
        held = uow.repository(Site).get(site.id)
        raw.execute("UPDATE admin_sites SET racks = 5, version = 2")
        with pytest.raises(ConflictError):
            uow.repository(Site).patch(site.id, {"racks": 0}, if_version=1)
        assert uow.repository(Site).patch(site.id, {"racks": 0}, if_version=2) is held
        assert (held.racks, held.version) == (0, 3)
    assert raw.execute("SELECT racks, version FROM admin_sites").fetchall() == [(0, 3)]


@pytest.mark.parametrize("if_version", [None, 1], ids=["applied", "rejected"])
def test_patch_does_not_hide_a_conflict_of_an_object_that_the_block_holds(storage, raw, site, if_version):
    with storage.unit_of_work() as uow:
        held = uow.repository(Site).get(site.id)
        racks = held.racks
        raw.execute("UPDATE admin_sites SET racks = 5, version = 2")
        with suppress(ConflictError):
            uow.repository(Site).patch(site.id, {"contact": "me"}, if_version=if_version)
        held.racks = racks + 1
        with pytest.raises(ConflictError):
            uow.commit()
    assert raw.execute("SELECT racks FROM admin_sites").fetchall() == [(5,)]


def test_concurrent_patches_conflict_only_with_a_version(storage, site):
    sites = storage.repository(Site)
    numbers = iter(range(1, 100))

    def patch(**options):
        try:
            return sites.patch(site.id, {"racks": next(numbers)}, **options).version
        except ConflictError:
            return 0

    assert sorted(at_once(4, lambda: patch(if_version=1))) == [0, 0, 0, 2]
    assert sorted(at_once(4, patch)) == [3, 4, 5, 6]


def test_patch_lets_other_transactions_refer_to_the_row(storage, raw, site):
    raw.execute("SET lock_timeout = '2s'")
    with storage.begin() as uow:
        uow.repository(Site).patch(site.id, {"racks": 1})
        added = raw.execute("INSERT INTO admin_gateways (site_id, slot, firmware) VALUES (%s, 1, 'v1')", [site.id])
    assert added.rowcount == 1


def test_patch_changes_a_node_and_its_labels(storage, repositories):
    added = storage.nodes.add(node())
    patched = repositories.nodes.patch(added.id, {"port": 81, "labels": {"a": "b"}}, if_version=added.row_version)
    stored = repositories.nodes.get(added.id)
    assert (stored.port, stored.labels, stored.row_version) == (81, {"a": "b"}, patched.row_version)
    assert patched.row_version != added.row_version
    with pytest.raises(InvalidInputError, match="row_version"):
        repositories.repository(Node).patch(added.id, {"row_version": 1})


def test_patch_is_refused_in_a_read_only_unit_of_work(storage, site):
    with storage.begin(read_only=True) as uow, refused("read_only"):
        uow.repository(Site).patch(site.id, {"racks": 1})


def test_delete_compares_if_version(storage, site, repositories):
    added = storage.nodes.add(node())
    for repository, key, version in (
        (repositories.repository(Site), site.id, 1),
        (repositories.nodes, added.id, added.row_version),
    ):
        with pytest.raises(ConflictError):
            repository.delete(key, if_version=version + 1)
        assert repository.find(key) is not None
        repository.delete(key, if_version=version)
        with pytest.raises(NotFoundError):
            repository.delete(key, if_version=version)
