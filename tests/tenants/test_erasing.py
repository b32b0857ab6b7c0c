"""`erase_tenant` deletes all rows of one tenant, and none of another."""

import pytest

from mesh_storage import ConfigurationError, ConflictError, MeshStorageError, MissingReferenceError
from mesh_storage._features import erasing
from tests.support.helpers import listening, opened, refused, trigger
from tests.support.schema_helpers import execute, rows
from tests.tenants.conftest import RECIPES, acting_as
from tests.tenants.isolated import (
    TABLES,
    add_own_policies,
    dump,
    isolate,
    populate,
    run_as,
    service_of,
    with_listener,
)

SETUPS = {"isolated": isolate, "own policies": add_own_policies}
LOG_DELETIONS = """
    CREATE TABLE deletions (xid xid8 DEFAULT pg_current_xact_id());
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN INSERT INTO deletions DEFAULT VALUES; RETURN NULL; END';
    CREATE TRIGGER note AFTER DELETE ON sites FOR EACH ROW EXECUTE FUNCTION note()
"""
LARGEST_BATCH = "SELECT count(*) FROM deletions GROUP BY xid ORDER BY 1 DESC LIMIT 1"


@pytest.fixture
def url(mesh_storage_url):
    return mesh_storage_url


@pytest.fixture
def service(url):
    with service_of(url) as service_url:
        yield service_url


@pytest.fixture(params=["service", "superuser"])
def eraser(request, url, service):
    with opened(service if request.param == "service" else url) as storage:
        yield storage


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(erasing, "BATCH_SIZE", 10)
    monkeypatch.setattr(erasing, "SCAN_SIZE", 30)


@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("is_admin", [False, True], ids=["service", "superuser"])
def test_erasure_deletes_and_counts_the_rows_of_one_tenant(url, service, open_storage, setup, is_admin):
    execute(url, "CREATE TABLE sites (node_id text REFERENCES nodes ON DELETE CASCADE)")
    SETUPS[setup](url, "sites")
    with with_listener(open_storage, url if is_admin else service) as storage:
        for tenant in ("red", "blue"):
            run_as(url, tenant, f"INSERT INTO sites VALUES ('{populate(storage, tenant).id}')")
        run_as(url, "mesh_storage", "INSERT INTO mesh_state (key, value) VALUES ('controller', '')")
        counts = {table: len(stored) for table, stored in dump(url, "red", "sites").items()}
        others = dump(url, "blue", "sites"), dump(url, "mesh_storage")
        with acting_as("blue"):
            assert storage.erase_tenant("red") == counts
        assert storage.erase_tenant("red") == dict.fromkeys(counts, 0)
    assert all(counts.values())
    assert not any(dump(url, "red", "sites").values())
    assert (dump(url, "blue", "sites"), dump(url, "mesh_storage")) == others


@pytest.mark.parametrize("name", ["", None, "mesh_storage", True])
def test_invalid_name_is_refused(mesh_storage, name):
    with refused("name"):
        mesh_storage.erase_tenant(name)


def test_unsuitable_database_is_refused(url, service, mesh_storage):
    with pytest.raises(ConfigurationError, match="no table has a tenant policy"):
        mesh_storage.erase_tenant("red")
    add_own_policies(url, column="org")
    with pytest.raises(ConfigurationError, match="column named tenant"):
        mesh_storage.erase_tenant("red")
    isolate(url)
    with opened(f"{url}&options=-ctrack_counts%3Doff") as storage, pytest.raises(ConfigurationError, match="track_c"):
        storage.erase_tenant("red")
    with opened(service) as storage, listening(*RECIPES["cursor"]), pytest.raises(ConfigurationError, match="listener"):
        storage.erase_tenant("red")


@pytest.mark.parametrize("action", ["CASCADE", "SET NULL", "SET DEFAULT", "RESTRICT", "NO ACTION INITIALLY DEFERRED"])
@pytest.mark.parametrize("child", ["racks", "sites"])
def test_reference_of_another_tenant_stops_the_erasure(url, eraser, action, child):
    key = f"(id int PRIMARY KEY, site int REFERENCES sites ON DELETE {action})"
    execute(url, f"CREATE TABLE sites {key}", f"CREATE TABLE racks {key}")
    add_own_policies(url, "sites", "racks")
    execute(
        url, "INSERT INTO sites VALUES (1, NULL, 'red')", f"INSERT INTO {child} VALUES (2, 1, 'red'), (3, 1, 'blue')"
    )
    with pytest.raises(MissingReferenceError):
        eraser.erase_tenant("red")
    assert rows(url, f"SELECT id, site FROM {child} WHERE tenant = 'blue'") == [(3, 1)]
    execute(url, f"UPDATE {child} SET site = NULL")
    eraser.erase_tenant("red")
    assert rows(url, "TABLE sites UNION ALL TABLE racks") == [(3, None, "blue")]


def test_cascade_may_reach_a_shared_table_but_no_other_tenant_behind_it(url, eraser):
    execute(
        url,
        "CREATE TABLE sites (id int PRIMARY KEY)",
        "CREATE TABLE tokens (id int PRIMARY KEY REFERENCES sites ON DELETE CASCADE)",
        "CREATE TABLE uses (token int REFERENCES tokens ON DELETE CASCADE) PARTITION BY HASH (token)",
        "CREATE TABLE all_uses PARTITION OF uses FOR VALUES WITH (MODULUS 1, REMAINDER 0)",
    )
    isolate(url, "sites", "uses")
    execute(url, "INSERT INTO sites VALUES (1, 'red'), (2, 'green')", "INSERT INTO tokens VALUES (1), (2)")
    execute(url, "INSERT INTO uses VALUES (1, 'red'), (2, 'blue')")
    assert eraser.erase_tenant("red") == dict.fromkeys(TABLES, 0) | {"sites": 1, "uses": 1}
    with pytest.raises(MissingReferenceError, match="another tenant's row in uses"):
        eraser.erase_tenant("green")
    assert rows(url, "SELECT * FROM tokens, uses") == [(2, 2, "blue")]


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("action", ["CASCADE", "SET NULL", "RESTRICT"])
@pytest.mark.parametrize(
    "parent", ["NULL", "nullif(id - 1, -1)", "id / 2", "id # 1"], ids=["flat", "chain", "tree", "pairs"]
)
def test_self_referring_table_is_erased_in_batches(url, eraser, action, parent):
    execute(url, f"CREATE TABLE sites (id int PRIMARY KEY, parent int REFERENCES sites ON DELETE {action})")
    isolate(url, "sites")
    run_as(url, "red", f"INSERT INTO sites SELECT id, {parent} FROM generate_series(0, 99) AS id")
    execute(url, LOG_DELETIONS)
    assert eraser.erase_tenant("red")["sites"] == 100
    assert rows(url, LARGEST_BATCH) == [(10,)]


@pytest.mark.usefixtures("small_batches")
def test_cycle_of_partitioned_tables_is_erased_in_batches(url, eraser):
    execute(
        url,
        "CREATE TABLE sites (id int PRIMARY KEY, head int NOT NULL) PARTITION BY HASH (id)",
        *(f"CREATE TABLE sites_{n} PARTITION OF sites FOR VALUES WITH (MODULUS 2, REMAINDER {n})" for n in range(2)),
        "CREATE TABLE racks (id int PRIMARY KEY, site int NOT NULL REFERENCES sites ON DELETE CASCADE)",
        "ALTER TABLE sites ADD FOREIGN KEY (head) REFERENCES racks",
    )
    isolate(url, "sites", "racks")
    for tenant, start in (("red", 0), ("blue", 50)):
        pairs = f"SELECT id, id FROM generate_series({start}, {start + 49}) AS id"
        run_as(url, tenant, f"WITH added AS (INSERT INTO sites {pairs}) INSERT INTO racks {pairs}")
    execute(url, LOG_DELETIONS)
    assert eraser.erase_tenant("red") == dict.fromkeys(TABLES, 0) | {"sites": 50, "racks": 50}
    assert rows(url, LARGEST_BATCH) == [(5,)]
    assert rows(url, "SELECT count(*) FROM sites") == [(50,)]


@pytest.mark.usefixtures("small_batches")
def test_interrupted_erasure_can_be_repeated(url, raw, eraser):
    execute(url, "CREATE TABLE sites (id int)")
    isolate(url, "sites")
    run_as(url, "7", "INSERT INTO sites SELECT generate_series(1, 100)")
    failing = "CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE division_by_zero; END'"
    raw.execute(
        f"{failing}; CREATE TRIGGER fail BEFORE DELETE ON sites FOR ROW WHEN (OLD.id = 95) EXECUTE FUNCTION fail()"
    )
    with pytest.raises(MeshStorageError):
        eraser.erase_tenant(7)
    raw.execute("DROP TRIGGER fail ON sites")
    assert 10 <= eraser.erase_tenant(7)["sites"] <= 30
    assert not rows(url, "TABLE sites")


def test_rows_that_triggers_write_are_erased_and_rows_that_they_keep_are_reported(url, raw, eraser):
    execute(url, "CREATE TABLE audit (id int)", "CREATE TABLE sites (id int)")
    isolate(url, "audit", "sites")
    run_as(url, "red", "INSERT INTO sites VALUES (1)")
    with (
        trigger(raw, "RETURN NULL;", "TRIGGER keep BEFORE DELETE ON sites FOR ROW"),
        pytest.raises(ConflictError, match="sites"),
    ):
        eraser.erase_tenant("red")
    with trigger(raw, "INSERT INTO audit VALUES (1); RETURN NULL;", "TRIGGER audit AFTER DELETE ON sites FOR ROW"):
        assert eraser.erase_tenant("red") == dict.fromkeys(TABLES, 0) | {"sites": 1, "audit": 1}


def test_other_deployment_keeps_its_tenant_of_that_name(url, mesh_storage):
    execute(url, "CREATE SCHEMA other", "CREATE TABLE other.mesh_consensus_log ()", "CREATE TABLE other.sites (id int)")
    isolate(url, "other.sites")
    run_as(url, "red", "INSERT INTO other.sites VALUES (1)")
    assert mesh_storage.erase_tenant("red") == dict.fromkeys(TABLES, 0)
