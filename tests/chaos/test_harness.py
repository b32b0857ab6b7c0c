"""Test the chaos harness itself: the failure log, and the disturber's wait for crash recovery."""

import signal
import threading
from pathlib import Path

import psycopg
import pytest

from tests.chaos import disturber, failures
from tests.chaos.history import Record
from tests.support.postgres_servers import Cluster, send


def test_failure_is_logged_with_traceback_and_seed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(failures, "PATH", tmp_path / "log")
    with pytest.raises(ZeroDivisionError), failures.logged("disturber"):
        raise ZeroDivisionError
    Record().fault("a call was late")
    text = failures.PATH.read_text()
    for expected in (f"CHAOS_SEED={failures.SEED} disturber", "Traceback", "ZeroDivisionError", "a call was late"):
        assert expected in text
    assert str(failures.PATH) in capsys.readouterr().out


@pytest.mark.heavy
def test_disturber_waits_for_recovery_when_killed_backend_exits_late(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy machine, a killed process exits only when it is next scheduled. A delayed signal simulates that."""
    timers: list[threading.Timer] = []

    def send_late(pid: int, what: signal.Signals) -> None:
        timers.append(threading.Timer(0.5, send, (pid, what)))
        timers[-1].start()

    monkeypatch.setattr(disturber, "send", send_late)
    with psycopg.connect(**cluster.primary.connect, application_name=disturber.APPLICATION, autocommit=True):
        disturber.Disturber(cluster, Record(), failures.SEED)._kill_session()
        with cluster.session() as session:  # The next disturbance opens such a session.
            timers[0].join()
            session.execute("SELECT pg_sleep(0.3)")
