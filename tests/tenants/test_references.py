"""Foreign keys and the library's triggers stay within one tenant."""

import os

import psycopg
import pytest

from mesh_storage import Mesh, MissingReferenceError, Route, schema
from tests.support.helpers import node, opened
from tests.support.schema_helpers import acting_as as url_of_role
from tests.support.schema_helpers import execute, new_role, rows
from tests.tenants.conftest import acting_as
from tests.tenants.isolated import (
    add_own_policies,
    dump,
    isolate,
    populate,
    revision,
    run_as,
    service_of,
    transaction_of,
    with_listener,
)

SITES = "CREATE TABLE sites (id int PRIMARY KEY, parent int REFERENCES sites {})"
DEFERRED = "DEFERRABLE INITIALLY DEFERRED"


@pytest.fixture
def url(mesh_storage_url):
    return mesh_storage_url


@pytest.fixture
def service(url):
    with service_of(url) as service_url:
        yield service_url


def violated():
    return pytest.raises(psycopg.errors.ForeignKeyViolation)


def test_key_to_another_tenants_row_fails_like_one_to_a_missing_row(url, service, open_storage):
    isolate(url)
    with with_listener(open_storage, service) as storage:
        foreign = populate(storage, "red")
        own = populate(storage, "blue")
        errors = []
        with acting_as("blue"):
            for mesh_id in (foreign.mesh_id, "mesh_" + 26 * "0"):
                with pytest.raises(MissingReferenceError) as raised:
                    storage.nodes.add_many([node("good", mesh_id=own.mesh_id), node("bad", mesh_id=mesh_id)])
                errors.append((str(raised.value), raised.value.field))
            with pytest.raises(MissingReferenceError):
                storage.nodes.patch(own.id, {"name": "moved", "mesh_id": foreign.mesh_id})
            with pytest.raises(MissingReferenceError):
                storage.routes.add(Route(source_node_id=own.id, target_node_id=foreign.id))
    assert errors[0] == errors[1]


@pytest.mark.parametrize("timing", ["", "DEFERRABLE", DEFERRED])
@pytest.mark.parametrize("is_later", [False, True], ids=["existing key", "later key"])
@pytest.mark.parametrize("is_admin", [False, True], ids=["service", "superuser"])
def test_key_may_refer_only_to_the_tenants_rows(url, service, timing, is_later, is_admin):
    writer = url if is_admin else service
    add_key = f"ALTER TABLE sites ADD parent int REFERENCES sites {timing}"
    execute(url, "CREATE TABLE sites (id int PRIMARY KEY)", "SELECT" if is_later else add_key)
    isolate(url, "sites")
    execute(url, add_key if is_later else "SELECT")
    run_as(writer, "red", "INSERT INTO sites (id, parent) VALUES (1, 1), (2, 3), (3, 2), (4, NULL)")
    run_as(writer, "blue", "INSERT INTO sites (id) VALUES (5)")
    for statement in (
        "INSERT INTO sites (id, parent) VALUES (6, 1)",
        "UPDATE sites SET parent = 1 WHERE id = 5",
        "INSERT INTO sites (id) VALUES (5) ON CONFLICT (id) DO UPDATE SET parent = 1",
        "MERGE INTO sites USING (SELECT) AS one ON id = 5 WHEN MATCHED THEN UPDATE SET parent = 1",
    ):
        with violated():
            run_as(writer, "blue", statement)


@pytest.mark.parametrize("timing", ["DEFERRABLE", DEFERRED])
def test_deferred_key_may_get_its_target_only_from_its_own_tenant(url, service, timing):
    execute(url, SITES.format(timing))
    isolate(url, "sites")
    with transaction_of(service, "red") as red:
        red.execute("SET CONSTRAINTS ALL DEFERRED; INSERT INTO sites VALUES (1, 2); INSERT INTO sites VALUES (2)")
    with transaction_of(service, "red") as red:
        red.execute("SET CONSTRAINTS sites_parent_fkey DEFERRED; INSERT INTO sites VALUES (3, 4)")
        red.execute("UPDATE sites SET id = 5 WHERE id = 3")
        run_as(service, "blue", "INSERT INTO sites VALUES (4)")
        with violated():
            red.commit()


def test_deferred_key_may_be_corrected_before_the_commit(url, service):
    execute(url, SITES.format(DEFERRED))
    isolate(url, "sites")
    run_as(service, "blue", "INSERT INTO sites VALUES (1)")
    with transaction_of(service, "red") as red:
        red.execute("INSERT INTO sites VALUES (2, 1), (3, 1), (4, 99)")
        red.execute("UPDATE sites SET parent = 2 WHERE id = 2; DELETE FROM sites WHERE id > 2")


def test_older_reference_between_tenants_does_not_block_other_changes(url, service):
    execute(url, SITES.format("DEFERRABLE"), "ALTER TABLE sites ADD tenant text NOT NULL, ADD name text")
    execute(url, "INSERT INTO sites VALUES (1, NULL, 'red'), (2, 1, 'blue'), (3, NULL, 'blue')")
    isolate(url, "sites")
    run_as(service, "blue", "UPDATE sites SET name = 'renamed'")
    with violated():
        run_as(service, "blue", "UPDATE sites SET parent = 1")


def test_key_is_compared_with_its_own_operator_and_collation(url, service):
    if not rows(url, "SELECT FROM pg_available_extensions WHERE name = 'citext'"):
        pytest.skip("the server lacks citext")
    execute(
        url,
        "CREATE EXTENSION citext",
        'CREATE TABLE users (email citext, "the zone" text COLLATE "C", PRIMARY KEY (email, "the zone"))',
        'CREATE TABLE logins (email citext, zone varchar COLLATE "POSIX", FOREIGN KEY (email, zone) REFERENCES users)',
    )
    isolate(url, "logins", "users")
    run_as(service, "red", "INSERT INTO users VALUES ('ann', 'a'); INSERT INTO logins VALUES ('ANN', 'a'), ('x', NULL)")
    with violated():
        run_as(service, "blue", "INSERT INTO logins VALUES ('Ann', 'a')")


def test_key_to_a_shared_table_is_allowed(url, service):
    execute(url, "CREATE TABLE plans (id int PRIMARY KEY, tenant text)", "INSERT INTO plans VALUES (1, 'blue')")
    execute(url, "CREATE TABLE sites (plan int REFERENCES plans)")
    isolate(url, "sites")
    run_as(service, "red", "INSERT INTO sites VALUES (1)")


@pytest.mark.parametrize("timing", ["", DEFERRED])
def test_keys_of_partitioned_tables_are_checked(url, service, timing):
    execute(
        url,
        f"{SITES.format(timing)} PARTITION BY RANGE (id)",
        "CREATE TABLE low PARTITION OF sites FOR VALUES FROM (0) TO (10)",
        "CREATE TABLE high PARTITION OF sites DEFAULT",
    )
    isolate(url, "sites")
    run_as(service, "red", "INSERT INTO sites VALUES (1, 11), (11, 1); INSERT INTO high VALUES (12, 1)")
    run_as(service, "blue", "INSERT INTO sites VALUES (2)")
    for statement in (
        "INSERT INTO sites VALUES (3, 11)",
        "INSERT INTO high VALUES (13, 1)",
        "UPDATE sites SET id = 13, parent = 1",
    ):
        with violated():
            run_as(service, "blue", statement)


def test_runtime_table_is_checked_only_once_it_has_a_key(url, service):
    isolate(url)
    triggers = "SELECT DISTINCT tgrelid::regclass::text FROM pg_trigger WHERE tgname ~ 'mesh_tenant' ORDER BY 1"
    assert rows(url, triggers) == [("mesh",), ("nodes",), ("routes",)]
    execute(url, "ALTER TABLE mesh_node_state ADD FOREIGN KEY (node_id) REFERENCES nodes")
    isolate(url)
    with with_listener(opened, service) as storage:
        with acting_as("red"):
            foreign = storage.nodes.add(node())
        with acting_as("blue"), pytest.raises(MissingReferenceError):
            storage.node_states.put(foreign.id, {})


@pytest.mark.parametrize("timing", ["", DEFERRED])
@pytest.mark.parametrize("is_forced", [False, True], ids=["other owner", "forced policy"])
def test_keys_are_checked_if_policies_apply_to_the_migrating_role(url, service, timing, is_forced):
    execute(url, "CREATE TABLE sites (id int PRIMARY KEY)", f"CREATE TABLE racks (site int REFERENCES sites {timing})")
    rights = ["GRANT CREATE ON SCHEMA public TO", "ALTER TABLE racks OWNER TO"]
    if is_forced:
        rights.append("ALTER TABLE sites FORCE ROW LEVEL SECURITY, OWNER TO")
    with new_role(url, *rights, name=f"application_{os.getpid()}") as role:
        isolate(url, "sites")
        with revision(url_of_role(url, role)) as op:
            schema.isolate_table(op, "racks")
        run_as(service, "red", "INSERT INTO sites VALUES (1); INSERT INTO racks VALUES (1)")
        run_as(service, "blue", "INSERT INTO sites VALUES (2)")
        insert = "INSERT INTO racks VALUES (1, 'red'), (2, 'blue'); SET CONSTRAINTS ALL IMMEDIATE"
        with transaction_of(url, "") as admin:
            admin.execute(insert)
            assert admin.execute("SHOW app.tenant").fetchall() == [("",)]
        for writer in (service, url):
            with violated():
                run_as(writer, "blue", "INSERT INTO racks VALUES (1)")


CHANGES = {
    "rename": lambda storage, changed: storage.nodes.patch(changed.id, {"name": "renamed"}),
    "delete": lambda storage, changed: storage.nodes.delete(changed.id),
    "delete the mesh": lambda storage, changed: storage.meshes.delete(changed.mesh_id),
}
SETUPS = {"isolated": isolate, "own policies": lambda url: add_own_policies(url, column='"Org"')}


def enrol(storage, tenant, mesh):
    with acting_as(tenant):
        return storage.nodes.add(node("gw", mesh_id=storage.meshes.add(Mesh(name=mesh)).id))


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("setup", SETUPS)
def test_state_under_a_name_follows_only_the_nodes_of_its_tenant(url, service, change, setup):
    SETUPS[setup](url)
    with with_listener(opened, service) as storage:
        first, _, third = (enrol(storage, "blue", f"blue-{number}") for number in range(3))
        reporting = enrol(storage, "red", "red")
        with acting_as("red"):
            storage.node_states.put("gw", {})
        with acting_as("blue"):
            CHANGES[change](storage, first)
        with acting_as(""), opened(url) as admin:
            CHANGES[change](admin, third)
        assert rows(url, "SELECT node_id FROM mesh_node_state") == [("gw",)]
        enrol(storage, "red", "red-2")
        with acting_as("red"):
            CHANGES[change](storage, reporting)
        assert not rows(url, "TABLE mesh_node_state"), "the state must not pass to the tenant's other node"


def test_renamed_node_keeps_its_old_state_if_only_another_tenant_has_that_name(url, service):
    isolate(url)
    with with_listener(opened, service) as storage:
        enrol(storage, "blue", "blue")
        reporting = enrol(storage, "red", "red")
        with acting_as("red"):
            storage.node_states.put("gw", {})
            CHANGES["rename"](storage, reporting)
            assert storage.node_states.find("gw") is not None


def test_administrator_without_a_tenant_changes_only_the_rows_tenant(url, service, mesh_storage):
    isolate(url)
    with with_listener(opened, service) as storage:
        gateway = populate(storage, "red")
        populate(storage, "blue")
    before = dump(url, "blue")
    mesh_storage.messages.withdraw("red/1")
    mesh_storage.meshes.delete(gateway.mesh_id)
    assert dump(url, "blue") == before
    outcomes = rows(url, "SELECT state, tenant FROM mesh_outcomes WHERE message_id ~ 'red' ORDER BY message_id")
    assert outcomes == [("done", "red"), ("cancelled", "red"), ("cancelled", "red")]
