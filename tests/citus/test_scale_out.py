"""The Citus recipe of docs/citus.md, and the schema-based sharding that it replaces."""

import asyncio
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from mesh_storage import ConfigurationError, MeshStorage, partition, schema
from tests.citus.cluster import sql
from tests.docs.conftest import DEVICES, run
from tests.docs.test_documents import BLOCKS, mask
from tests.examples.documented_services import OPERATOR, save_programs
from tests.support.processes import eventually
from tools.citus_cluster import citus_database, list_servers

NGINX = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
_SHARD_INDEXES = """
    SELECT key, index FROM unnest(%s::text[]) AS key JOIN (
        SELECT shardid, row_number() OVER (ORDER BY shardminvalue::int) - 1 AS index
        FROM pg_dist_shard WHERE logicalrelid = %s::regclass
    ) AS shards ON shardid = get_shard_id_for_distribution_column(%s, key)
"""
_SEND_COMMAND = """
operator() { curl -sS -H "Authorization: Bearer $OPERATOR_KEY" "$@"; }
enrolled=$(operator -X POST "http://127.0.0.1:8000/devices?name=gw-1&ip_address=10.0.0.1")
address=127.0.0.1:8000/$(echo "$enrolled" | jq .partition)
export SERVICE=ws://$address DEVICE=$(echo "$enrolled" | jq -r .device) TOKEN=$(echo "$enrolled" | jq -r .token)
python push_device.py &
id=$(operator -d reboot "http://$address/devices/$DEVICE/commands")
until operator "http://$address/commands/$id" | grep done; do sleep 1; done
kill $!
"""
_NGINX_CONF = """
    daemon off; master_process off; pid nginx.pid; events {{}}
    http {{
        access_log off; client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .;
        scgi_temp_path .; {}
    }}
"""


def find_block(start):
    (block,) = [block for block in BLOCKS if block.document == "citus.md" and block.text.startswith(start)]
    return block


@pytest.mark.parametrize("count", [1, 3, 4, 7, 48])
def test_partition_is_the_index_of_the_shard(cluster, count):
    keys = ["", "é漢🛰", "x" * 1000, *(f"node_{number:026}" for number in range(2000))]
    table = f"keys_{count}"
    sql(cluster.url(), f"CREATE TABLE {table} (key text)")
    sql(cluster.url(), "SELECT create_distributed_table(%s, 'key', shard_count => %s)", table, count)
    assert dict(sql(cluster.url(), _SHARD_INDEXES, keys, table, table)) == {key: partition(key, count) for key in keys}


def test_upgrade_and_health_report_a_distributed_schema(own_servers):
    with citus_database(own_servers.url) as admin:
        sql(admin, "CREATE SCHEMA tenant; SELECT citus_schema_distribute('tenant')")
        url = f"{admin}?options=-csearch_path%3Dtenant"
        with pytest.raises(ConfigurationError, match="citus_schema_undistribute"):
            schema.upgrade(url)
        assert sql(admin, "SELECT tablename FROM pg_tables WHERE schemaname = 'tenant'") == []
        sql(admin, "SELECT citus_schema_undistribute('tenant')")
        schema.upgrade(url)
        with MeshStorage.open(url) as storage:
            assert storage.health().ok
            sql(admin, "SET citus.enable_unsafe_triggers = on; SELECT citus_schema_distribute('tenant')")
            health = storage.health()
        assert (health.ok, health.distributed_schema) == (False, "tenant")
        assert any("citus_schema_undistribute" in advice for advice in health.advice)


@contextmanager
def running(command, directory, **environment):
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    with (directory / "server.log").open("a") as log:
        options = {"cwd": directory, "env": os.environ | environment | {"PATH": path}, "stdout": log, "stderr": log}
        with subprocess.Popen(command, start_new_session=True, **options) as process:
            try:
                yield
            finally:
                os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def serving_recipe(directory, url):
    """Start the page's processes and nginx on free ports. Yield a client, and a function that adapts text to them."""
    with ExitStack() as stack:
        ports = {}
        for documented in ("8000", "8010", "8011", "8012", "8013"):
            reservation = stack.enter_context(socket.socket())
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind(("127.0.0.1", 0))
            ports[documented] = str(reservation.getsockname()[1])

        def adapt(text):
            return re.sub(r"\b80[01]\d\b", lambda match: ports[match[0]], text)

        save_programs(directory)
        (directory / "nginx.conf").write_text(_NGINX_CONF.format(adapt((DEVICES / "nginx.conf").read_text())))
        script = adapt(find_block("export MESH_STORAGE_CITUS_DIRECT").text) + "wait"
        stack.enter_context(running(["bash", "-c", script], directory, MESH_STORAGE_URL=url, OPERATOR_KEY="change-me"))
        stack.enter_context(running([NGINX, "-e", "stderr", "-p", directory, "-c", "nginx.conf"], directory))
        base_url = f"http://127.0.0.1:{ports['8000']}"
        client = stack.enter_context(httpx.Client(base_url=base_url, headers=OPERATOR, timeout=60, trust_env=False))

        def all_answer():
            with suppress(httpx.TransportError):
                return all(client.get(f"/{number}/commands/none").status_code == 200 for number in range(4))

        assert eventually(all_answer), (directory / "server.log").read_text()
        yield client, adapt


async def run_fleet(client, devices, disturb):
    """Send commands to the devices until `disturb` has returned, and return the ids of those commands."""
    from websockets import connect

    async def play(device):
        url = f"ws://127.0.0.1:{client.base_url.port}/{device['partition']}/devices/{device['device']}/socket"
        headers = {"authorization": f"Bearer {device['token']}"}
        sent = []
        async with connect(url, additional_headers=headers, proxy=None) as connection:
            for number in itertools.count():
                is_last = disturbance.done()
                sent.append(f"{device['device']}-{number}")
                path = f"/{device['partition']}/devices/{device['device']}/commands?command_id={sent[-1]}"
                while (await asyncio.to_thread(client.post, path, content="reboot")).status_code == 503:
                    pass  # The sender chooses the id, so it can retry.
                assert json.loads(await connection.recv())["id"] == sent[-1]
                for frame in ({"type": "result", "id": sent[-1]}, {"type": "heartbeat", "state": {"last": number}}):
                    await connection.send(json.dumps(frame))
                    assert json.loads(await connection.recv())["type"] == "stored"
                if is_last:
                    return sent
        return sent

    disturbance = asyncio.create_task(asyncio.to_thread(disturb))
    by_device = await asyncio.gather(*map(play, devices))
    await disturbance
    return by_device


@pytest.mark.timeout(300)
@pytest.mark.skipif(not NGINX or not shutil.which("jq"), reason="the recipe needs nginx and jq")
def test_recipe_loses_no_command_while_a_worker_is_added(own_servers, tmp_path):
    _, _, (host, port) = list_servers(own_servers.url)
    with citus_database(own_servers.url) as url:
        sql(url, "SELECT citus_remove_node(%s, %s)", host, port)
        ((database,),) = sql(url, "SELECT current_database()")
        sql(url, find_block("ALTER DATABASE").text.replace(" mesh ", f" {database} "))
        schema.upgrade(url)
        schema.distribute(url)

        def add_worker():
            for statement in find_block("SELECT citus_add_node").text.splitlines():
                sql(url, statement.replace("'worker-3', 5432", f"'{host}', {port}"))
            sql(url, "SELECT citus_rebalance_wait()")

        with serving_recipe(tmp_path, url) as (client, adapt):
            environment = {"no_proxy": "127.0.0.1", "OPERATOR_KEY": "change-me"}
            status, said = run("bash", "-euc", adapt(_SEND_COMMAND), cwd=tmp_path, **environment)
            assert status == 0, said
            assert mask(said) == 'received reboot\n{"node_<id>":["done","up again"]}\n'
            devices = [client.post(f"/devices?name=device-{n}&ip_address=10.0.0.1").json() for n in range(24)]
            devices[0]["partition"] = (devices[0]["partition"] + 1) % 4  # This one reaches another process.
            by_device = asyncio.run(run_fleet(client, devices, add_worker))
        on_new_worker = "SELECT count(*) FROM citus_shards WHERE table_name::text = 'mesh_deliveries' AND nodeport = %s"
        assert sql(url, on_new_worker, port)[0][0] > 0
        stored = {row[0] for row in sql(url, "SELECT message_id FROM mesh_outcomes WHERE state = 'done'")}
        assert stored >= set(itertools.chain(*by_device))
        states = dict(sql(url, "SELECT node_id, state->'last' FROM mesh_node_state"))
        assert [states[device["device"]] for device in devices] == [len(sent) - 1 for sent in by_device]
    assert "Traceback" not in (tmp_path / "server.log").read_text()
