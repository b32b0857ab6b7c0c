"""The direct calls of several tenants share a batch, but no statement."""

import pytest
from sqlalchemy import Connection

from mesh_storage import AlreadyExistsError, ConfigurationError, NotFoundError, StorageTimeoutError
from tests.repositories.test_round_trips import wire
from tests.support import roles
from tests.support.batches import always_batched, batched, outcomes
from tests.support.helpers import at_commit, listening, message, trigger
from tests.support.pgbouncer import pgbouncer
from tests.support.platforms import needs_linux, needs_posix
from tests.tenants.variable.conftest import Site, Token, as_tenant, calling, with_both_policies

__all__ = ["always_batched", "wire"]
pytestmark = pytest.mark.usefixtures("always_batched")

TENANTS = ("red", "blue", "green")


def run_commands(storage):
    """Send, claim and acknowledge two commands of one key for each tenant, with one batch for each step."""
    sends = [
        calling(tenant, storage.messages.send, message(f"{tenant}-{number}", "gw"), key=tenant)
        for number in range(2)
        for tenant in TENANTS
    ]
    assert [sent.queued for sent in outcomes(storage, sends)] == [True] * 6
    for number in range(2):
        claimed = outcomes(storage, [calling(tenant, storage.messages.claim, "gw", limit=9) for tenant in TENANTS])
        assert [[delivery.message.id for delivery in own] for own in claimed] == [
            [f"m-{tenant}-{number}"] for tenant in TENANTS
        ]
        acks = [
            calling(tenant, storage.messages.ack, own, result=b"ok")
            for tenant, own in zip(TENANTS, claimed, strict=True)
        ]
        assert outcomes(storage, acks) == [True] * 3


@with_both_policies
def test_each_tenant_handles_its_own_commands(storage, raw):
    run_commands(storage)
    rows = raw.execute("SELECT split_part(message_id, '-', 2) = tenant, xmin::text FROM mesh_outcomes").fetchall()
    assert [is_own for is_own, _ in rows] == [True] * 6
    assert len({transaction for _, transaction in rows}) == 2


@pytest.mark.variant
@needs_posix("PgBouncer")
def test_batches_work_behind_pgbouncer(open_storage, service_url):
    with pgbouncer(service_url, sessions=1) as url, open_storage(url, transaction_pooling=True, pool_size=2) as storage:
        run_commands(storage)


@pytest.mark.parametrize("event", ["begin", "before_cursor_execute", "after_cursor_execute", "checkout"])
def test_batches_work_under_a_trusted_listener(open_storage, service_url, raw, event):
    with listening(event, lambda *_: None), open_storage(service_url, auto_batch="always", pool_size=2) as storage:
        run_commands(storage)
    assert raw.execute("SELECT count(DISTINCT xmin::text) FROM mesh_outcomes").fetchone() == (2,)


@needs_linux("psycopg's protocol trace")
def test_round_trips_do_not_grow_with_the_tenants(wire, storage):
    def count_round_trips(method, *args):
        calls = [calling(tenant, method, f"key-{tenant}", *args) for tenant in range(30)]
        for _ in range(2):  # Each connection reads the catalog once.
            outcomes(storage, calls)
        return wire.cost_of(lambda: outcomes(storage, calls)).round_trips

    with listening("begin", lambda _: None, Connection):  # SQLAlchemy's flag for listeners stays set afterwards.
        pass
    assert count_round_trips(storage.node_states.merge, {}) == 2
    assert count_round_trips(storage.node_states.get) == 1


@with_both_policies
def test_batched_read_finds_only_the_callers_row(storage):
    sites = storage.repository(Site)
    as_tenant("red", sites.add, Site(name="a"))
    red, blue, nobody = outcomes(storage, [calling(tenant, sites.get, "a") for tenant in ("red", "blue", None)])
    assert (red.tenant, type(blue), type(nobody)) == ("red", NotFoundError, ConfigurationError)


def test_calls_without_a_tenant_are_batched_on_a_shared_table(storage):
    tokens = storage.repository(Token)
    tokens.add(Token(digest="a", owner="red"))
    with batched(storage, [calling(tenant, tokens.get, "a") for tenant in (None, "red", None)]) as futures:
        assert [future.result(30).owner for future in futures] == ["red"] * 3


@with_both_policies
def test_error_of_one_tenant_fails_no_other_call(storage, raw):
    as_tenant("red", storage.state.put, "taken", b"red")
    calls = [("red", "a"), ("blue", "taken"), (None, "b"), ("green", "c"), ("red", "a"), ("red", "taken")]
    results = outcomes(storage, [calling(tenant, storage.state.put, key, b"new") for tenant, key in calls])
    errors = {number: type(result) for number, result in enumerate(results) if isinstance(result, Exception)}
    assert errors == {1: AlreadyExistsError, 2: ConfigurationError}
    stored = raw.execute("SELECT key, tenant FROM mesh_state WHERE value = 'new' ORDER BY key").fetchall()
    assert stored == [("a", "red"), ("c", "green"), ("taken", "red")]


@pytest.mark.timing
def test_locked_row_of_one_tenant_delays_no_other(open_storage, service_url, raw):
    with open_storage(service_url, pool_size=4, lock_timeout=1) as storage:
        as_tenant("red", storage.state.put, "red", b"")
        with raw.transaction():
            raw.execute("SELECT FROM mesh_state FOR UPDATE")
            red, *others = outcomes(storage, [calling(tenant, storage.state.put, tenant, b"") for tenant in TENANTS])
    assert (type(red), [entry.key for entry in others]) == (StorageTimeoutError, ["blue", "green"])


@pytest.mark.timing
def test_statement_timeout_of_one_tenant_fails_no_other(open_storage, service_url, raw):
    raw.execute("""
        CREATE FUNCTION is_slow(key text) RETURNS boolean RETURN key = 'red' AND pg_sleep(60)::text = '';
        ALTER TABLE mesh_state ADD CHECK (NOT is_slow(key))
    """)
    with open_storage(service_url, pool_size=3, statement_timeout=1) as storage:
        red, *others = outcomes(storage, [calling(tenant, storage.state.put, tenant, b"") for tenant in TENANTS])
    assert (type(red), [entry.key for entry in others]) == (StorageTimeoutError, ["blue", "green"])


@pytest.mark.parametrize("is_known", [True, False], ids=["older than the connection", "newer"])
def test_deferred_trigger_runs_as_its_rows_tenant(open_storage, service_url, raw, is_known):
    def create_trigger():
        raw.execute(f"CREATE TABLE seen (own text, actual text); GRANT ALL ON seen TO {roles.NAME}")
        at_commit(raw, "mesh_state", "INSERT INTO seen VALUES (NEW.tenant, current_setting('app.tenant'))")

    if is_known:
        create_trigger()
    with open_storage(service_url, pool_size=1) as storage:
        as_tenant("red", storage.state.count)
        if not is_known:
            create_trigger()
        outcomes(storage, [calling(tenant, storage.state.put, tenant, b"") for tenant in TENANTS])
    assert {*raw.execute("SELECT own, actual FROM seen")} == {(tenant, tenant) for tenant in TENANTS}


def test_local_setting_of_a_trigger_reaches_no_other_tenant(open_storage, service_url, raw):
    body = """
        NEW.value := coalesce(
            nullif(current_setting('app.cached', true), ''), set_config('app.cached', NEW.tenant, true)
        );
        RETURN NEW;
    """
    with (
        trigger(raw, body, "TRIGGER cache BEFORE INSERT ON mesh_state FOR EACH ROW"),
        open_storage(service_url, pool_size=2) as storage,
    ):
        outcomes(
            storage,
            [calling(tenant, storage.state.put, f"{tenant}-{n}", b"") for tenant in TENANTS for n in range(2)],
        )
    rows = raw.execute(
        "SELECT tenant, convert_from(value, 'UTF8'), count(DISTINCT xmin::text) FROM mesh_state GROUP BY 1, 2"
    )
    assert {*rows} == {(tenant, tenant, 1) for tenant in TENANTS}
