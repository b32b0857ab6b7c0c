"""Tests of the attributes `field` and `index` of errors."""

import pickle
from decimal import Decimal

import pytest
from sqlalchemy import text

from mesh_storage import AlreadyExistsError, ConflictError, InvalidInputError, MissingReferenceError, Node, Route
from tests.admin.models import GasMeter, Gateway, Meter, Site
from tests.support.helpers import listening, message, node


def failure(kind, call, *args, **options):
    with pytest.raises(kind) as raised:
        call(*args, **options)
    copied = pickle.loads(pickle.dumps(raised.value))  # noqa: S301 - its own pickle
    return copied.field, copied.index


@pytest.fixture
def site(storage):
    return storage.repository(Site).add(Site(name="ams", contact="noc"))


BAD_SITES = {
    "taken": ({"name": "ams"}, AlreadyExistsError, "Site.name"),
    "repeated": ({"name": "z"}, AlreadyExistsError, "Site.name"),
    "taken in another case": ({"name": "n", "contact": "NOC"}, AlreadyExistsError, "Site.contact"),
    "too long": ({"name": "x" * 21}, InvalidInputError, "Site.name"),
    "missing": ({"country": "de"}, InvalidInputError, "Site.name"),
    "wrong type": ({"name": "n", "racks": "many"}, InvalidInputError, "Site.racks"),
    "check": ({"name": "n", "racks": -1}, InvalidInputError, "Site.racks"),
    "unparsed": ({"name": "n", "uplink": "nowhere"}, InvalidInputError, "Site.uplink"),
    "not JSON": ({"name": "n", "options": {"a": float("nan")}}, InvalidInputError, "Site.options"),
}


@pytest.mark.parametrize("method", ["add_many", "put_many"])
@pytest.mark.parametrize("case", BAD_SITES)
@pytest.mark.usefixtures("site")
def test_error_names_the_field_and_position_of_an_application_object(repositories, method, case):
    values, kind, field = BAD_SITES[case]
    sites = [Site(name="z", racks=1), Site(name="y", uplink="10.0.0.1"), Site(**values), Site(name="b")]
    assert failure(kind, getattr(repositories.repository(Site), method), sites) == (field, 2)


def test_error_of_a_single_object_has_no_position(storage, site):
    sites = storage.repository(Site)
    assert failure(AlreadyExistsError, sites.add, Site(name="ams")) == ("Site.name", None)
    assert failure(AlreadyExistsError, sites.put, Site(name="ams")) == ("Site.name", None)
    assert failure(AlreadyExistsError, sites.add, Site(id=site.id, name="fra")) == ("Site.id", None)
    assert failure(InvalidInputError, storage.nodes.put, node(port=-1)) == ("Node.port", None)


def test_error_finds_an_object_that_is_repeated_or_has_another_class(storage):
    sites = storage.repository(Site)
    first = Site(name="a")
    assert failure(InvalidInputError, sites.add_many, [first, Site(name="b"), first])[1] == 2
    assert failure(InvalidInputError, sites.add_many, [first, node(), Site(name="b")])[1] == 1
    assert failure(InvalidInputError, sites.put_many, [Site(name=name) for name in "cabad"], by=[Site.name])[1] == 3
    assert failure(InvalidInputError, storage.nodes.put_many, map(node, "cabad"))[1] == 3


def test_error_finds_the_outdated_object(storage, raw):
    sites = storage.repository(Site)
    stored = sites.add_many(Site(name=name) for name in "abc")
    raw.execute("UPDATE admin_sites SET version = 2 WHERE site_name = 'b'")
    for site in stored:
        site.racks = 1
    assert failure(ConflictError, sites.put_many, stored)[1] == 1


def test_error_does_not_blame_an_object_outside_a_partial_index(storage):
    meters = [Meter(serial="a", is_active=is_active) for is_active in (True, False, True)]
    assert failure(AlreadyExistsError, storage.repository(Meter).add_many, meters)[1] is None


def test_error_does_not_take_none_for_the_text_null(storage):
    sites = storage.repository(Site)
    sites.add(Site(name="a", contact="null"))
    assert failure(AlreadyExistsError, sites.add_many, [Site(name="b", contact="null"), Site(name="c")])[1] == 0


def test_error_does_not_blame_an_object_because_the_server_prints_another_differently(storage):
    meters = [Meter(price=Decimal("1.5")), Meter(serial="a", price=-1)]
    assert failure(InvalidInputError, storage.repository(Meter).add_many, meters)[1] in (None, 1)


def test_error_compares_only_the_table_of_the_rejected_row(storage):
    meters = [GasMeter(low=10**9), GasMeter(serial="a", low=-1)]
    assert failure(InvalidInputError, storage.repository(GasMeter).add_many, meters)[1] == 1


def test_error_of_a_listener_does_not_blame_an_object_that_omits_an_optional_value(storage):
    def reject(_mapper, _connection, target):
        if target.contact == "root":
            raise InvalidInputError("this contact is reserved", field="Site.contact")

    sites = [Site(name="a"), Site(name="b", contact="root")]
    with listening("before_insert", reject, Site):
        assert failure(InvalidInputError, storage.repository(Site).add_many, sites) == ("Site.contact", None)


def test_error_finds_a_repeated_key_of_any_type(storage):
    meters = [Meter(price=price) for price in (None, None, Decimal("1.5"), Decimal("1.5"))]
    assert failure(AlreadyExistsError, storage.repository(Meter).add_many, meters) == ("Meter.price", 3)


def test_error_names_a_foreign_key_and_a_composite_key(storage, site):
    gateways = storage.repository(Gateway)
    gateways.add(Gateway(site_id=site.id, slot=1))
    missing = [Gateway(site_id=site.id, slot=2), Gateway(site_id=0, slot=2), Gateway(site_id=0, slot=3)]
    assert failure(MissingReferenceError, gateways.add_many, missing) == ("Gateway.site_id", 1)
    taken = [Gateway(site_id=site.id, slot=slot) for slot in (2, 3, 1)]
    assert failure(AlreadyExistsError, gateways.add_many, taken) == ("Gateway.site_id, Gateway.slot", 2)
    assert failure(MissingReferenceError, storage.repository(Site).delete, site.id) == ("Gateway.site_id", None)


def test_error_names_the_field_and_position_of_a_library_object(storage):
    a, b = storage.nodes.add_many(map(node, "ab"))
    assert failure(AlreadyExistsError, storage.nodes.add_many, map(node, "zbc")) == ("Node.name", 1)
    for call in (storage.nodes.add_many, storage.nodes.put_many, storage.repository(Node).put_many):
        assert failure(InvalidInputError, call, [node("z"), node("b"), node("c", port=-1)]) == ("Node.port", 2)
    lost = "node_" + "0" * 26
    for target, kind in ((lost, MissingReferenceError), (a.id, InvalidInputError)):
        routes = [Route(source_node_id=a.id, target_node_id=end) for end in (b.id, target)]
        assert failure(kind, storage.routes.add_many, routes) == ("Route.target_node_id", 1)
    assert failure(InvalidInputError, storage.state.put_many, {"z": b"", "y": b"", "a": 1})[1] == 2
    assert failure(InvalidInputError, storage.messages.send_many, [message(2), message(1, to="")])[1] == 1
    storage.messages.send(message(1, content=b"first"))
    for call in (storage.messages.store_many, storage.messages.send_many):
        assert failure(AlreadyExistsError, call, [message(3), message(2), message(1)]) == ("Message.id", 2)


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize(("name", "index"), [("ams", None), ("fra", 1)])
def test_error_names_the_field_under_row_level_security(storage, raw, name, index):
    raw.execute("ALTER TABLE admin_sites ENABLE ROW LEVEL SECURITY")
    try:
        with storage.unit_of_work() as uow:
            # This role exists on every server, and is subject to policies.
            uow.session.execute(text("CREATE POLICY everything ON admin_sites USING (true)"))
            uow.session.execute(text("GRANT ALL ON admin_sites, admin_sites_id_seq TO pg_monitor"))
            uow.session.execute(text("SET LOCAL ROLE pg_monitor"))
            sites = [Site(name="fra"), Site(name=name)]
            assert failure(AlreadyExistsError, uow.repository(Site).add_many, sites) == ("Site.name", index)
    finally:
        raw.execute("ALTER TABLE admin_sites DISABLE ROW LEVEL SECURITY")
