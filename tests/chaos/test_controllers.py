"""Run three controllers while they and the server are killed, frozen, restarted, cut off and replaced."""

import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from mesh_storage import MeshStorage, schema
from tests.chaos.controller import NAME
from tests.chaos.failures import SEED
from tests.support.helpers import node
from tests.support.postgres_servers import execute, new_cluster, new_server, reconfigure, unused_port
from tests.support.processes import ROOT, eventually, status
from tests.support.tcp_proxy import PORT, SilencingRelay, relayed
from tests.support.timing import assert_best_time

pytestmark = pytest.mark.heavy

SECONDS = float(os.environ.get("CHAOS_SECONDS") or 15)
TTL_S = 2.0
LIMIT_S = TTL_S + 2
CHANGE_NODE = "UPDATE nodes SET port = port % 60000 + 1 RETURNING port"
WRITES = f"""
    CREATE TABLE writes (id serial, token int8, port int, pid int, token_at_commit int8);
    CREATE FUNCTION note_token() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        UPDATE writes SET token_at_commit = (SELECT version FROM mesh_state WHERE key = '{NAME}') WHERE id = NEW.id;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER note_token AFTER INSERT ON writes INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION note_token();
"""
"""The trigger runs during the commit, so it shows who held the lease then without relying on the library."""


class ControlPlane:
    """Three controllers and their server. Each fault returns the seconds from the recovery until a leader acts."""

    def __init__(self, server, api, log, *, url=None, ttl=TTL_S, writers=0):
        self._server = server
        self._freeze_request = log.with_name("freeze")
        arguments = [url or server.url, str(ttl), api, self._freeze_request, str(writers)]
        self._command = [sys.executable, "-m", "tests.chaos.controller", *arguments]
        self._log = log
        self._random = random.Random(SEED)
        self.processes = {}

    def start(self):
        while len(self.processes) < 3:
            with self._log.open("ab") as log:
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
                process = subprocess.Popen(self._command, cwd=ROOT, **pipes)
            self.processes[process.pid] = process
            assert process.stdout.readline() == b"ready\n", self._log.read_text()[-3000:]

    def follow(self, server):
        self._server = server

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.communicate()

    def wait_for_leader(self):
        """Change the node, and return the process that commits a write for that change."""
        with psycopg.connect(**self._server.connect, autocommit=True) as session:
            (port,) = session.execute(CHANGE_NODE).fetchone()
            find_writer = partial(session.execute, "SELECT pid FROM writes WHERE port = %s", [port])
            assert eventually(lambda: find_writer().rowcount), self._log.read_text()[-3000:]
            return self.processes[find_writer().fetchall()[-1][0]]

    def time_recovery(self):
        begun = time.monotonic()
        self.wait_for_leader()
        return time.monotonic() - begun

    def kill_leader(self):
        leader = self.processes.pop(self.wait_for_leader().pid)
        leader.kill()
        leader.communicate()
        seconds = self.time_recovery()
        self.start()
        return seconds

    def freeze_leader(self):
        leader = self.wait_for_leader()
        leader.send_signal(signal.SIGSTOP)
        return self._replace_and_thaw(leader)

    def freeze_leader_before_its_write(self):
        def list_frozen():
            return [process for pid, process in self.processes.items() if status(pid) == "stopped"]

        self._freeze_request.touch()
        execute(self._server, CHANGE_NODE)
        assert eventually(list_frozen), self._log.read_text()[-3000:]
        (leader,) = list_frozen()
        return self._replace_and_thaw(leader)

    def _replace_and_thaw(self, leader):
        assert eventually(lambda: status(leader.pid) == "stopped")
        seconds = self.time_recovery()
        leader.send_signal(signal.SIGCONT)
        assert eventually(lambda: status(leader.pid) != "stopped")
        return seconds

    def freeze_server(self):
        self._server.freeze()
        self._wait_out_outage()
        self._server.thaw()
        return self.time_recovery()

    def kill_server(self):
        return self._restart_server(signal.SIGKILL)

    def restart_server(self):
        return self._restart_server(self._random.choice([signal.SIGINT, signal.SIGQUIT]))

    def _restart_server(self, how):
        execute(self._server, CHANGE_NODE)  # The leader may be writing when the server stops.
        time.sleep(self._random.uniform(0, 0.3))
        self._server.stop(how)
        self._wait_out_outage()
        self._server.start()
        return self.time_recovery()

    def _wait_out_outage(self):
        """Wait so briefly that the lease survives, until it is about to expire, or for much longer."""
        time.sleep(TTL_S * self._random.choice([0.1, 0.7, 1, 3]))


FAULTS = [
    ControlPlane.kill_leader,
    ControlPlane.freeze_leader,
    ControlPlane.freeze_leader_before_its_write,
    ControlPlane.freeze_server,
    ControlPlane.kill_server,
    ControlPlane.restart_server,
]


@pytest.mark.timeout(SECONDS + 400)
@pytest.mark.parametrize("api", ["sync", "async"])
def test_no_deposed_leader_commits_and_a_leader_follows_each_recovery(programs, tmp_path, api):
    log = tmp_path / "log"
    recoveries = defaultdict(list)
    shuffler = random.Random(SEED)

    def inject(fault):
        time.sleep(shuffler.uniform(0, TTL_S / 3))  # Meet every phase of the renewals.
        seconds = fault(plane)
        recoveries[fault.__name__].append(round(seconds, 1))
        return seconds

    with new_server(programs, "-c", "listen_addresses=127.0.0.1", port=unused_port()) as server:
        server.create()
        server.start()
        schema.upgrade(server.url)
        execute(server, WRITES)
        with MeshStorage.open(server.url) as storage:
            storage.nodes.add(node(port=1))
        with closing(ControlPlane(server, api, log)) as plane:
            plane.start()
            end = time.monotonic() + SECONDS
            while time.monotonic() < end:
                for fault in shuffler.sample(FAULTS, len(FAULTS)):
                    assert_best_time(LIMIT_S, partial(inject, fault))
            for process in plane.processes.values():
                process.communicate(timeout=60)
                assert process.returncode == 0, log.read_text()[-3000:]
        writes = execute(server, "SELECT token, token_at_commit FROM writes")
        holders = execute(server, f"SELECT value FROM mesh_state WHERE key = '{NAME}'")
    fenced = log.read_text().count("fenced")
    print(f"\nCHAOS_SEED={SEED}: {len(writes)} writes, {fenced} fenced, recoveries in seconds: {dict(recoveries)}")
    assert [(token, current) for token, current in writes if token != current] == []
    assert holders == []
    assert fenced or api == "async", "no deposed leader tried to commit"  # Under asyncio, the loss may cancel it first.


def start_relay(stack, server):
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    relay = stack.enter_context(relayed(make_conninfo(**server.connect), directory, SilencingRelay))
    for path in (directory, directory / f".s.PGSQL.{PORT}"):
        path.chmod(0o777)  # The standby may run under another account.
    return relay, directory


def move_standby_away(stack, cluster):
    """Add 10 ms to each round trip between the primary and its synchronous standby."""
    relay, directory = start_relay(stack, cluster.primary)
    relay.delay = 0.005
    ((source,),) = execute(cluster.standby, "SHOW primary_conninfo")
    distant = psycopg.sql.Literal(f"{source} host={directory} port={PORT}").as_string()
    reconfigure(cluster.standby.connect, f"ALTER SYSTEM SET primary_conninfo = {distant}")
    assert eventually(lambda: relay.accepted)


@pytest.mark.timeout(SECONDS + 400)
@pytest.mark.parametrize("api", ["sync", "async"])
def test_busy_leader_outlasts_silent_connections_and_its_work_resumes_after_a_failover(programs, tmp_path, api):
    ttl = 5
    log = tmp_path / "log"
    chance = random.Random(SEED)
    with ExitStack() as stack:
        cluster = stack.enter_context(new_cluster(programs))
        schema.upgrade(cluster.url)
        execute(cluster.primary, WRITES)
        with MeshStorage.open(cluster.url) as storage:
            storage.nodes.add(node(port=1))
        move_standby_away(stack, cluster)
        relay, _ = start_relay(stack, cluster.primary)
        plane = ControlPlane(cluster.primary, api, log, url=relay.url, ttl=ttl, writers=8)
        stack.enter_context(closing(plane)).start()

        plane.wait_for_leader()
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            time.sleep(chance.uniform(ttl / 2, ttl))  # A second fault within one renewal could use up the lease.
            if marker := chance.choice([None, b"COMMIT", NAME.encode()]):
                relay.silence_next(marker)
            else:
                relay.silence_all()
            assert plane.time_recovery() < ttl + 2
        assert execute(cluster.primary, "SELECT count(DISTINCT token) FROM writes") == [(1,)], log.read_text()[-3000:]

        cluster.primary.stop(signal.SIGKILL)
        cluster.promote()
        relay.point_at(make_conninfo(**cluster.primary.connect))
        plane.follow(cluster.primary)
        assert plane.time_recovery() < ttl + 2
        assert all(process.poll() is None for process in plane.processes.values()), log.read_text()[-3000:]
        assert execute(cluster.primary, "SELECT token FROM writes WHERE token <> token_at_commit") == []
        assert execute(cluster.primary, "SELECT count(*) > 100 FROM writes WHERE port IS NULL") == [(True,)]
