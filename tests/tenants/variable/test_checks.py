"""`open` and `health` notice a database that does not keep tenants apart."""

import asyncio

import pytest

from mesh_storage import ConfigurationError, MeshStorage, schema
from mesh_storage.fastapi import lifespan
from tests.support import roles
from tests.support.helpers import listening
from tests.support.processes import eventually
from tests.tenants.variable.conftest import (
    RECIPE,
    TENANT,
    Site,
    Token,
    as_tenant,
    follow_recipe,
    migrating,
    only_sync,
    with_both_policies,
)

MISTAKES = {
    "owner": (f"ALTER TABLE sites OWNER TO {roles.NAME}", "sees all tenants in sites"),
    "disabled": ("ALTER TABLE nodes DISABLE ROW LEVEL SECURITY", "sees all tenants in nodes"),
    "unchecked key": (
        "ALTER TABLE mesh_node_state ADD FOREIGN KEY (node_id) REFERENCES nodes",
        "key of mesh_node_state",
    ),
    "no policy": (f"ALTER TABLE tokens ADD organization text DEFAULT {RECIPE}", "rows of tokens.*isolate_table"),
}


@with_both_policies
def test_isolated_database_is_healthy(storage):
    for tenant in None, "red", "mesh_storage":
        health = as_tenant(tenant, storage.health)
        assert (health.ok, health.error, health.advice) == (True, None, ())


@pytest.mark.parametrize(("mistake", "message"), MISTAKES.values(), ids=range(len(MISTAKES)))
def test_mistake_fails_health_and_open(open_storage, storage, service_url, raw, mistake, message):
    assert storage.health()
    raw.execute(mistake)
    health = storage.health()
    assert not health
    assert health.advice == health.tenant_problems != ()
    with pytest.raises(ConfigurationError, match=message), open_storage(service_url):
        pass


@pytest.mark.usefixtures("service_url")
def test_superuser_is_refused(open_storage, mesh_storage_url):
    with pytest.raises(ConfigurationError, match="sees all tenants") as refusal, open_storage(mesh_storage_url):
        pass
    assert "BYPASSRLS" not in str(refusal.value)


@pytest.mark.usefixtures("service_url")
def test_role_of_a_connect_listener_counts(mesh_storage_url):
    def set_role(connection, _record):
        connection.cursor().execute(f"SET ROLE {roles.NAME}")
        connection.commit()

    with listening("connect", set_role), MeshStorage.open(mesh_storage_url, tenant=TENANT) as storage:
        assert storage.health()


@pytest.mark.parametrize("isolation", [follow_recipe])
@pytest.mark.parametrize("command", ["ALL", "SELECT", "DELETE"])
def test_policy_that_another_one_defeats_is_refused(service_url, raw, command):
    raw.execute(f"CREATE POLICY everything ON nodes FOR {command} USING (true)")
    with pytest.raises(ConfigurationError, match="sees all tenants in nodes"):
        MeshStorage.open(service_url, tenant=TENANT)


@pytest.mark.parametrize("isolation", [follow_recipe])
def test_policy_may_read_the_setting_in_a_function(service_url, raw):
    raw.execute(f"""
        CREATE FUNCTION current_tenant() RETURNS text STABLE RETURN {RECIPE};
        ALTER POLICY own ON sites USING (tenant = current_tenant())
    """)
    with MeshStorage.open(service_url, tenant=TENANT) as storage:
        assert storage.health()
        as_tenant("red", storage.repository(Site).add, Site(name="a"))
        assert as_tenant("blue", storage.erase_tenant, "red")["sites"] == 1


@only_sync
def test_partition_needs_its_own_policy_and_its_tables_keys(storage, mesh_storage_url, raw):
    def isolate_readings():
        with migrating(mesh_storage_url) as op:
            schema.isolate_table(op, "readings")

    raw.execute("CREATE TABLE readings (day int, site text) PARTITION BY LIST (day)")
    isolate_readings()
    raw.execute(f"CREATE TABLE monday PARTITION OF readings DEFAULT; GRANT ALL ON readings, monday TO {roles.NAME}")
    assert "rows of monday" in storage.health().tenant_problems[0]
    isolate_readings()
    raw.execute("ALTER TABLE readings ADD FOREIGN KEY (site) REFERENCES sites")
    assert storage.health()
    raw.execute("ALTER TABLE monday ADD FOREIGN KEY (site) REFERENCES nodes")
    assert "key of monday" in storage.health().tenant_problems[0]


@only_sync
def test_dormant_policy_hides_no_row_after_the_isolation(storage, mesh_storage_url, raw):
    raw.execute("INSERT INTO tokens VALUES ('a', 'red'); CREATE POLICY old ON tokens TO pg_monitor USING (true)")
    for _ in range(2):
        with migrating(mesh_storage_url) as op:
            schema.isolate_table(op, "tokens", "red")
    assert [as_tenant(tenant, storage.repository(Token).count) for tenant in ("red", "blue")] == [1, 0]


def test_lazy_storage_repeats_the_check_until_it_passes(mesh_storage_url, service):
    with MeshStorage.open(service.url(mesh_storage_url), tenant=TENANT, lazy=True) as storage:
        for _ in range(2):
            with pytest.raises(ConfigurationError, match=r"no table .* has a tenant policy"):
                as_tenant("red", storage.nodes.count)
        assert "isolate_tenants" in storage.health().advice[0]
        with migrating(mesh_storage_url) as op:
            schema.isolate_tenants(op)
        assert as_tenant("red", storage.nodes.count) == 0


def test_application_does_not_start_without_isolation(mesh_storage_url):
    async def start():
        async with lifespan(storage)(None):
            pass

    with (
        MeshStorage.open(mesh_storage_url, tenant=TENANT, lazy=True) as storage,
        pytest.raises(ConfigurationError, match="does not isolate"),
    ):
        asyncio.run(start())


@pytest.mark.timing
@only_sync
@pytest.mark.parametrize("isolation", [lambda op: schema.isolate_table(op, "sites")], ids=["sites"])
def test_running_storage_notices_a_newly_isolated_table(storage, mesh_storage_url):
    assert storage.nodes.count() == 0
    with migrating(mesh_storage_url) as op:
        op.execute(f"ALTER TABLE nodes ADD tenant text DEFAULT {RECIPE}, ENABLE ROW LEVEL SECURITY")
        op.execute(f"CREATE POLICY own ON nodes USING (tenant = {RECIPE})")

    def is_refused():
        try:
            storage.nodes.count()
        except ConfigurationError:
            return True
        return False

    assert eventually(is_refused)


@only_sync
def test_health_names_the_views_that_show_all_tenants(storage, raw):
    raw.execute(f"""
        CREATE VIEW safe WITH (security_invoker) AS SELECT * FROM sites;
        CREATE VIEW over_safe AS SELECT * FROM safe;
        CREATE VIEW shared AS SELECT * FROM tokens;
        CREATE VIEW private AS SELECT * FROM sites;
        CREATE VIEW over_private AS SELECT * FROM private;
        CREATE VIEW plain WITH (security_invoker = off) AS SELECT node_name FROM nodes;
        CREATE MATERIALIZED VIEW stored AS SELECT * FROM safe;
        GRANT SELECT ON safe, over_safe, shared, over_private, plain, stored TO {roles.NAME}
    """)
    health = storage.health()
    assert health.leaking_views == ("over_private", "plain", "stored")
    assert "security_invoker" in health.advice[0]
