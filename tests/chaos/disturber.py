"""Inject faults one at a time into a primary, its sessions and its standby, and promote the standby once."""

import random
import signal
import time
from collections.abc import Callable
from contextlib import suppress

import psycopg

from tests.chaos import failures
from tests.chaos.history import Record
from tests.support.postgres_servers import Cluster, send
from tests.support.processes import eventually, status

APPLICATION = "chaos"
_VICTIM = f"SELECT pid FROM pg_stat_activity WHERE application_name = '{APPLICATION}' ORDER BY random() LIMIT 1"


class Disturber:
    """Injects random faults into the servers."""

    def __init__(self, cluster: Cluster, record: Record, seed: str) -> None:
        self._cluster = cluster
        self._record = record
        self._random = random.Random(seed)
        self._kinds: dict[Callable[[], object], int] = {
            self._terminate: 6,
            self._cancel: 6,
            self._freeze_session: 4,
            self._freeze: 2,
            self._kill_session: 1,
            self._kill: 1,
            self._restart: 1,
            self._freeze_standby: 2,
            self._restart_standby: 1,
        }

    def disturb(self, seconds: float) -> None:
        """Inject faults for `seconds` seconds, and promote the standby during the second half."""
        end = time.monotonic() + seconds
        promotion = end - seconds * self._random.uniform(0.2, 0.5)
        history: list[str] = []
        while time.monotonic() < end:
            time.sleep(self._random.uniform(0.1, 1.5))
            if self._cluster.standby is not None and time.monotonic() > promotion:
                disturbance: Callable[[], object] = self._promote
            else:
                disturbance = self._random.choices(list(self._kinds), list(self._kinds.values()))[0]
            history.append(disturbance.__name__)
            try:
                disturbance()
            except BaseException as error:
                error.add_note(
                    f"Latest disturbances: {history[-5:]}\nLog of the primary:\n{self._cluster.primary.log()}"
                )
                failures.write("disturber", error)
                raise

    def _note(self, kind: str) -> None:
        self._record.disturbances[kind] += 1

    def _victim(self) -> int | None:
        """Return the backend PID of a random library session, or None if there is none."""
        with self._cluster.session() as session:
            found = session.execute(_VICTIM).fetchone()
        return None if found is None else int(found[0])

    def _signal(self, function: str, kind: str) -> None:
        with self._cluster.session() as session:
            for (pid,) in session.execute(_VICTIM).fetchall():
                session.execute(f"SELECT {function}(%s)".encode(), [pid])
                self._note(kind)

    def _terminate(self) -> None:
        self._signal("pg_terminate_backend", "session terminated")

    def _cancel(self) -> None:
        self._signal("pg_cancel_backend", "statement cancelled")

    def _freeze_session(self) -> None:
        if pid := self._victim():
            send(pid, signal.SIGSTOP)
            time.sleep(self._random.uniform(0.2, 3.0))
            send(pid, signal.SIGCONT)
            self._note("session frozen")

    def _kill_session(self) -> None:
        """Kill a backend, which makes the server restart automatically."""
        if pid := self._victim():
            send(pid, signal.SIGKILL)
            self._note("session killed")
            # The postmaster accepts connections until it has reaped the backend, and only then starts crash recovery.
            assert eventually(lambda: status(pid) is None), f"the killed backend {pid} did not exit"
            self._await_primary()

    def _await_primary(self) -> None:
        deadline = time.monotonic() + 60
        while True:
            time.sleep(0.05)
            with suppress(psycopg.OperationalError), self._cluster.session():
                return
            assert time.monotonic() < deadline, self._cluster.primary.log()

    def _freeze(self) -> None:
        self._cluster.primary.freeze()
        time.sleep(self._random.choice([0.5, 1.0, 3.0, 9.0]))
        self._cluster.primary.thaw()
        self._note("server frozen")

    def _kill(self) -> None:
        self._cluster.restart(signal.SIGKILL)
        self._note("server killed")

    def _restart(self) -> None:
        how = self._random.choice([signal.SIGINT, signal.SIGQUIT])
        self._cluster.restart(how)
        self._note("fast restart" if how == signal.SIGINT else "immediate restart")

    def _freeze_standby(self) -> None:
        if standby := self._cluster.standby:
            standby.freeze()
            time.sleep(self._random.uniform(0.2, 4.0))
            standby.thaw()
            self._note("standby frozen")

    def _restart_standby(self) -> None:
        if standby := self._cluster.standby:
            standby.stop()
            time.sleep(self._random.uniform(0.0, 3.0))
            standby.start()
            self._note("standby restarted")

    def _promote(self) -> None:
        if self._random.random() < 0.5:
            self._cluster.primary.freeze()
            time.sleep(self._random.uniform(0.0, 5.0))
            self._note("standby promoted, primary frozen")
        else:
            self._cluster.primary.end()
            self._note("standby promoted, primary killed")
        self._cluster.promote()
