"""Periodic tasks, in both APIs and behind PgBouncer."""

import asyncio
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from itertools import pairwise

import pytest

from mesh_storage._features.kv.timing import LEASE_PREFIX, SCHEDULE_PREFIX, UPTIME_PREFIX, TaskSchedule
from mesh_storage.aio import AsyncMeshStorage
from mesh_storage.cli import main
from tests.support.both_apis import unwrapped, without_pooler
from tests.support.helpers import executed, logged, refused, trigger
from tests.support.processes import eventually
from tests.support.tcp_proxy import relayed

HOUR = 3600


@pytest.fixture
def storage(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url) as opened:
        yield opened


@contextmanager
def running(storage, interval, work, loops=1, **options):
    stop = threading.Event()
    with ThreadPoolExecutor(loops) as threads:
        futures = [threads.submit(storage.every, "t", interval, work, stop=stop, **options) for _ in range(loops)]
        try:
            yield
        finally:
            stop.set()
    for future in futures:
        future.result()


def count_run(uow):
    uow.state.put(f"runs/{time.monotonic_ns()}", b"")


def has_run(storage, times=1):
    return eventually(lambda: storage.state.count("runs/") >= times)


def read_schedule(storage):
    return TaskSchedule.decode("t", storage.state.get(SCHEDULE_PREFIX + "t").value)


def test_first_run_is_immediate_and_a_restart_does_not_repeat_it(storage):
    with running(storage, HOUR, count_run, loops=3):
        assert has_run(storage)
    with executed() as statements, running(storage, HOUR, count_run):
        assert eventually(lambda: any("float8" in sql for sql in statements))
        assert eventually(lambda: unwrapped(storage)._pool.in_use == 0)
    assert storage.state.count("runs/") == 1
    assert not any("INSERT" in sql for sql in statements)


def test_concurrent_loops_start_one_run_per_interval(storage):
    dues = []

    def work(uow):
        dues.append(read_schedule(uow).due)
        count_run(uow)

    with running(storage, 0.1, work, loops=3):
        assert has_run(storage, 5)
    assert min(later - earlier for earlier, later in pairwise(dues)) > 0.0999


def test_missed_runs_become_one_run_and_a_shorter_interval_applies_at_once(storage):
    storage.state.put(SCHEDULE_PREFIX + "t", TaskSchedule(HOUR, due=1.0, next_run=1.0).encode())
    with running(storage, HOUR, count_run):
        assert has_run(storage)
    assert read_schedule(storage).next_run > time.time() + HOUR / 2
    with running(storage, 0.05, count_run):
        assert has_run(storage, 2)


def test_failed_run_is_logged_with_the_librarys_own_message(storage, caplog):
    names = ["gw-1"]

    def work(uow):
        count_run(uow)
        if names:
            uow.nodes.get_by_name(names.pop())

    with running(storage, HOUR, work):
        assert has_run(storage)
    assert "there is no Node for 'gw-1'" in caplog.text


def test_failed_run_is_rolled_back_logged_retried_and_listed(storage, mesh_storage_url, caplog, capsys):
    errors = [ValueError("secret")]

    def work(uow):
        count_run(uow)
        if errors:
            raise errors.pop()

    with running(storage, HOUR, work):
        assert has_run(storage)
    assert storage.state.count("runs/") == 1
    assert [(record["task"], record["error"]) for record in logged(caplog, "task")] == [("t", "ValueError")]
    assert "secret" not in caplog.text
    assert main(["tasks", "list", "--json", "--url", mesh_storage_url]) == 0
    (task,) = json.loads(capsys.readouterr().out)["items"]
    assert (task["name"], task["last_error"][:14], task["failures"]) == ("t", "ValueError at ", 0)
    assert task["last_failure"] < task["last_success"] < task["next_run"]
    assert main(["tasks", "delete", "t", "--url", mesh_storage_url]) == 0
    assert storage.state.count(SCHEDULE_PREFIX) == 0


@pytest.mark.parametrize("failures", [0, 5, 10**6])
def test_backoff_is_at_most_the_interval_and_leaves_the_task_overdue(failures):
    schedule = replace(TaskSchedule(7, due=50.0, next_run=50.0), failures=failures).note_failure(7, 100.0, "")
    assert 100 < schedule.find_next_run(7) <= 107
    assert schedule.due == 50


@pytest.mark.timing
def test_work_may_make_direct_calls_and_exceed_the_idle_timeout(open_storage, mesh_storage_url, raw):
    idle = """SELECT FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle in transaction'
        AND state_change < now() - interval '1.2 s'"""

    def work(uow):
        storage.maintain()
        count_run(uow)
        assert eventually(lambda: raw.execute(idle).fetchall())

    with open_storage(mesh_storage_url, pool_size=1, idle_in_transaction_timeout=1) as storage:
        with running(storage, HOUR, work):
            assert has_run(storage)
        assert read_schedule(storage).last_failure is None


@pytest.mark.parametrize("holds_lock", [True, False])
def test_stalled_run_neither_commits_nor_blocks_its_successor(storage, holds_lock):
    stalled, resumed = threading.Event(), threading.Event()

    def stall(uow):
        if holds_lock:
            uow.state.put("runs/owner", b"stalled")
        stalled.set()
        resumed.wait(90)
        uow.state.put("runs/owner", b"stalled")

    with running(storage, HOUR, stall):
        assert stalled.wait(30)
        storage.state.delete(LEASE_PREFIX + "t")
        with running(storage, HOUR, lambda uow: uow.state.put("runs/owner", b"successor")):
            assert has_run(storage)
        resumed.set()
    assert storage.state.get("runs/owner").value == b"successor"
    assert read_schedule(storage).last_failure is None


@without_pooler
def test_loop_survives_an_outage(open_storage, mesh_storage_url, tmp_path, caplog):
    with relayed(mesh_storage_url, tmp_path) as relay, open_storage(relay.url) as storage:
        relay.stop()
        with running(storage, HOUR, count_run):
            assert eventually(lambda: "task interrupted" in caplog.text)
            relay.start()
            assert has_run(storage)


def test_cancellation_lets_the_run_commit_and_invalid_arguments_are_rejected(mesh_storage_url):
    async def work(uow):
        tasks[0].cancel()
        await uow.state.put("k", b"")

    async def run():
        async with AsyncMeshStorage.open(mesh_storage_url) as storage:
            for field, arguments in (
                ("name", ("", 1, work)),
                ("interval", ("t", 0, work)),
                ("work", ("t", 1, storage.maintain)),
                ("work", ("t", 1, lambda _: None)),
            ):
                with refused(field):
                    await storage.every(*arguments)
            tasks.append(asyncio.create_task(storage.every("t", HOUR, work)))
            await asyncio.wait(tasks)
            assert tasks[0].cancelled()
            assert await storage.state.count("k") == 1

    tasks = []
    asyncio.run(run())


def shift_uptime(raw, *, created, renewed):
    """Move the times at which the task's uptime began and was last renewed, by numbers of seconds."""
    raw.execute(
        f"""UPDATE mesh_state SET created_at = created_at + '{created} s', updated_at = updated_at + '{renewed} s',
        expires_at = expires_at + '{renewed} s' WHERE key = %s""",
        [UPTIME_PREFIX + "t"],
    )


@pytest.mark.parametrize("renewed", [None, -60, HOUR], ids=["first start", "service outage", "clock set back"])
def test_grace_delays_the_first_run(storage, raw, renewed):
    if renewed is not None:
        storage.state.put(UPTIME_PREFIX + "t", b"", ttl=1)
        shift_uptime(raw, created=-HOUR, renewed=renewed)
    started = time.time()
    with running(storage, HOUR, count_run, loops=2, grace=0.5):
        assert has_run(storage)
    assert read_schedule(storage).last_success >= started + 0.5


def test_grace_does_not_delay_a_process_that_joins_a_running_service(storage, raw):
    with running(storage, HOUR, lambda _: None, grace=HOUR):
        assert eventually(lambda: storage.state.find(UPTIME_PREFIX + "t"))
        assert read_schedule(storage).last_success is None
        shift_uptime(raw, created=-HOUR, renewed=0)
        with running(storage, HOUR, count_run, grace=HOUR):
            assert has_run(storage)


@pytest.mark.timing
@without_pooler
def test_grace_applies_again_after_a_database_outage(open_storage, mesh_storage_url, tmp_path, raw):
    live = "SELECT FROM mesh_state WHERE key = %s AND expires_at > now()"
    runs = []
    with (
        relayed(mesh_storage_url, tmp_path) as relay,
        open_storage(relay.url) as storage,
        running(storage, 0.05, lambda _: runs.append(time.time()), grace=1.5),
    ):
        assert eventually(lambda: runs)
        relay.stop()
        assert eventually(lambda: not raw.execute(live, [UPTIME_PREFIX + "t"]).fetchall())
        raw.execute("DELETE FROM mesh_state WHERE key = %s", [LEASE_PREFIX + "t"])
        runs.clear()
        recovered = time.time()
        relay.start()
        assert eventually(lambda: runs)
    assert runs[0] >= recovered + 1.5


@pytest.mark.timing
def test_slow_run_is_logged_while_it_lasts_and_is_not_an_outage(storage, caplog):
    resumed = threading.Event()
    with running(storage, 0.05, lambda _: resumed.wait(60), grace=0.1):
        assert eventually(lambda: "far longer than its interval" in caplog.text)
        warned = time.time()
        assert eventually(lambda: any(e.updated_at.timestamp() > warned for e in storage.state.stream(UPTIME_PREFIX)))
        resumed.set()
    assert [record["task"] for record in logged(caplog, "task")] == ["t"]


@pytest.mark.parametrize("has_failed", [False, True])
def test_task_runs_after_the_clock_was_set_back(storage, has_failed):
    ahead = time.time() + HOUR
    schedule = TaskSchedule(0.1, due=ahead, next_run=ahead)
    storage.state.put(
        SCHEDULE_PREFIX + "t", (schedule.note_failure(0.1, ahead, "") if has_failed else schedule).encode()
    )
    with running(storage, 0.1, count_run):
        assert has_run(storage, 2)


def test_lease_of_a_dead_process_is_shortened_after_the_clock_was_set_back(storage):
    storage.state.put(LEASE_PREFIX + "t", b"dead", ttl=HOUR)
    with running(storage, 0.1, count_run):
        assert eventually(lambda: storage.state.get(LEASE_PREFIX + "t").expires_at.timestamp() < time.time() + 11)


def test_damaged_schedules_are_listed_with_the_others(mesh_storage, capsys):
    healthy = TaskSchedule(1, due=1.0, next_run=1.0)
    damaged = [b"{}", b"\xff", b"[" * 10**5, replace(healthy, last_success="").encode()]
    damaged += [replace(healthy, next_run=value).encode() for value in ("soon", None, 1e300, float("nan"))]
    mesh_storage.state.put_many(
        {f"{SCHEDULE_PREFIX}{n}": value for n, value in enumerate([*damaged, healthy.encode()])}
    )
    assert main(["tasks", "list", "--json", "--url", mesh_storage.url]) == 0
    tasks = json.loads(capsys.readouterr().out)["items"]
    assert [task["last_error"] for task in tasks] == ["damaged schedule"] * len(damaged) + [None]
    assert tasks[0].keys() == tasks[-1].keys()
    assert main(["tasks", "list", "--url", mesh_storage.url]) == 0
    assert "mesh-storage tasks delete" in capsys.readouterr().err


@pytest.mark.parametrize("open_storage", ["sync"], indirect=True)
def test_successor_warns_if_it_may_not_end_a_stalled_run(storage, mesh_storage, caplog):
    stalled, resumed = threading.Event(), threading.Event()

    def stall(uow):
        count_run(uow)
        stalled.set()
        resumed.wait()

    with running(mesh_storage, HOUR, stall):  # Unlike `storage`, it connects as a superuser.
        try:
            assert eventually(stalled.is_set)
            storage.state.delete(LEASE_PREFIX + "t")
            with running(storage, HOUR, count_run):
                assert has_run(storage)
        finally:
            resumed.set()
    assert "run the task with the same role" in caplog.text
    assert storage.state.count("runs/") == 1


@without_pooler
def test_task_runs_after_failure_to_create_its_schedule(storage, raw):
    body = "IF nextval('calls') = 1 THEN RAISE disk_full; END IF; RETURN NEW;"
    definition = f"TRIGGER injected BEFORE INSERT ON mesh_state FOR EACH ROW WHEN (NEW.key = '{SCHEDULE_PREFIX}t')"
    with trigger(raw, body, definition), running(storage, HOUR, count_run):
        assert has_run(storage)


def test_state_of_a_task_is_covered_only_by_its_own_prefix(storage):
    keys = ["mesh_storage", "mesh_storage0"]
    storage.state.put_many(dict.fromkeys(keys, b""))
    cursor = storage.changes.cursor()
    stop = threading.Event()
    storage.every("t", HOUR, lambda _: stop.set(), stop=stop)
    assert storage.changes.since(cursor, ["state"]).changes == []
    for prefix in ("", "mesh_storage"):
        assert [entry.key for entry in storage.state.list(prefix)] == keys
        assert [entry.key for entry in storage.state.stream(prefix, batch_size=1)] == keys
        assert [change.key for change in storage.changes.since(None, ["state"], prefix).changes] == keys
        assert storage.state.count(prefix) == 2
    assert storage.state.delete_prefix("") == 2
    for prefix in ("mesh_storage/", SCHEDULE_PREFIX):
        assert [entry.key for entry in storage.state.list(prefix)] == [SCHEDULE_PREFIX + "t"]
        for after in (None, cursor):
            assert SCHEDULE_PREFIX + "t" in [c.key for c in storage.changes.since(after, ["state"], prefix).changes]
    assert storage.state.delete_prefix("mesh_storage/") == 1
