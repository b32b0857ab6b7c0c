"""Tenants with their own schemas share no locks, cursors or cache entries, even if they come from one dump."""

import subprocess
from zlib import crc32

import pytest
from sqlalchemy import make_url

from mesh_storage import CompactedError, ConfigurationError, Node, StorageTimeoutError, schema, topology
from mesh_storage.backup import client_tools
from tests.support.helpers import opened
from tests.support.redis_server import redis_server

pytestmark = pytest.mark.one_server


def with_options(url, options):
    return make_url(url).update_query_dict({"options": options}).render_as_string(hide_password=False)


@pytest.fixture
def tenants(mesh_storage_url, raw):
    """Yield two storages. The second one's schema is a copy of the first one's."""
    urls = [with_options(mesh_storage_url, f"-csearch_path=tenant_{name}") for name in ("red", "blue")]
    raw.execute("CREATE SCHEMA tenant_red")
    schema.upgrade(urls[0])
    programs = client_tools.find(raw.info.server_version // 10_000).directory
    script = subprocess.check_output([programs / "pg_dump", "--schema=tenant_red", mesh_storage_url])
    script = script.replace(b"tenant_red", b"tenant_blue")
    subprocess.run([programs / "psql", "-Xq", mesh_storage_url], input=script, check=True, capture_output=True)
    with opened(urls[0], lock_timeout=1) as red, opened(urls[1], lock_timeout=1) as blue:
        yield red, blue


def put_nodes(repository, count):
    repository.put_many([Node(name=f"gw-{number}", ip_address="::1") for number in range(count)], by=[Node.name])


def test_tenants_do_not_wait_for_each_others_names_or_imports(tenants, tmp_path):
    red, blue = tenants
    for count in (1, 300):
        with red.begin() as uow:
            put_nodes(uow.nodes, count)
            put_nodes(blue.nodes, count)
    (file := tmp_path / "nodes.csv").write_text("name,ip_address\nhub,10.0.0.1\n")
    with red.begin() as uow:
        uow.session.execute(topology.importing._LOCK_IMPORTS)
        topology.import_file(blue, file)


@pytest.mark.parametrize("count", [1, 300])
def test_put_by_name_waits_for_the_previous_release(mesh_storage_url, raw, count):
    ((table,),) = raw.execute("SELECT 'nodes'::regclass::integer")
    with opened(mesh_storage_url, lock_timeout=0.1) as storage, raw.transaction():
        raw.execute("SELECT pg_advisory_xact_lock_shared(%s::integer, 0)", [table])
        raw.execute("SELECT pg_advisory_xact_lock(%s, %s)", [table, crc32(b"'gw-0'") >> 1])
        with pytest.raises(StorageTimeoutError), storage.begin() as uow:
            put_nodes(uow.nodes, count)


def test_cloned_tenants_share_no_cursors_or_cache_entries(tenants):
    red, blue = tenants
    with pytest.raises(CompactedError):
        blue.changes.since(red.changes.cursor(), ["state"])
    red.state.put("owner", b"red")
    blue.state.put("owner", b"blue")
    with redis_server() as redis:
        assert [storage.cached(redis.url).state.get("owner").value for storage in tenants] == [b"red", b"blue"]


def test_role_does_not_read_what_another_role_has_cached(mesh_storage, tenant_url, raw):
    raw.execute(f"REVOKE SELECT ON mesh_runtime_config FROM {make_url(tenant_url).username}")
    mesh_storage.runtime_config.put("secret", 1)
    with redis_server() as redis, opened(tenant_url) as restricted:
        assert mesh_storage.cached(redis.url).runtime_config.value("secret") == 1
        with pytest.raises(ConfigurationError):
            restricted.cached(redis.url).runtime_config.value("secret")
