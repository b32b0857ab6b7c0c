"""The library's planner settings apply to its own statements, and never to the application's SQL."""

from contextlib import ExitStack, suppress

import psycopg
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from sqlalchemy import func, text

from mesh_storage import Mesh, MeshStorageError, Node
from mesh_storage._postgres import query_plans
from mesh_storage._postgres.statement import Plan, Statement
from mesh_storage.sync._postgres import connection
from tests.support.helpers import Undo, listening, node, opened, trigger
from tests.support.pgbouncer import pgbouncer

SETTINGS = "concat_ws(' ', {})".format(", ".join(f"current_setting('{name}')" for name in query_plans.DISABLED))
LIBRARY_QUERY = Statement(f"SELECT {SETTINGS} FROM mesh_changes_epoch")
FAILING_QUERY = Statement("SELECT 1 / (count(*) - 1) FROM mesh_changes_epoch")
CALLS = st.sampled_from(["library", "library", "criteria", "session", "driver"])
SAVEPOINTS = st.tuples(st.sampled_from(["release", "undo", "error"]), st.lists(CALLS, max_size=3))
UNITS = st.lists(CALLS | SAVEPOINTS | st.sampled_from(["commit", "rollback"]), max_size=6)


def read_library_settings(uow):
    return set(uow._transaction.fetch_one(LIBRARY_QUERY)[0].split())


def run_step(uow, step, usual):
    match step:
        case "library":
            assert read_library_settings(uow) == {"off"}
        case "criteria":
            assert uow.nodes.exists(text(f"{SETTINGS} = '{usual}'"))
        case "session":
            assert uow.session.scalar(text(f"SELECT {SETTINGS}")) == usual
        case "driver":
            with psycopg.Cursor(uow.session.connection().connection.driver_connection) as cursor:
                assert cursor.execute(f"SELECT {SETTINGS}").fetchone() == (usual,)
        case (end, calls):
            with suppress(Undo), uow.savepoint():
                for call in calls:
                    run_step(uow, call, usual)
                if end == "error":
                    with pytest.raises(MeshStorageError):
                        uow._transaction.fetch_one(FAILING_QUERY)
                if end != "release":
                    raise Undo
        case _:
            getattr(uow, step)()


@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "pgbouncer"])
def test_settings_follow_the_statement_through_commits_and_rollbacks(mesh_storage_url, raw, is_pooled):
    (usual,) = raw.execute(f"SELECT {SETTINGS}").fetchone()
    with ExitStack() as stack:
        url = stack.enter_context(pgbouncer(mesh_storage_url, sessions=1)) if is_pooled else mesh_storage_url
        storage = stack.enter_context(opened(url, pool_size=1, transaction_pooling=is_pooled))
        other_client = stack.enter_context(psycopg.connect(url, autocommit=True, prepare_threshold=None))
        storage.nodes.add(node())

        @settings(derandomize=True, max_examples=100, suppress_health_check=list(HealthCheck))
        @given(st.lists(UNITS, min_size=1, max_size=3))
        def check(units):
            for steps in units:
                with storage.unit_of_work() as uow:
                    for step in steps:
                        run_step(uow, step, usual)
                assert other_client.execute(f"SELECT {SETTINGS}").fetchone() == (usual,)

        check()


@pytest.mark.parametrize("scope", ["SESSION", "LOCAL"])
def test_library_call_keeps_the_applications_own_value(uow, scope):
    uow.session.execute(text(f"SET {scope} enable_sort = off"))
    assert read_library_settings(uow) == {"off"}
    assert uow.session.scalar(text(f"SELECT {SETTINGS}")).startswith("on off on")


def test_value_from_a_connect_listener_is_restored(mesh_storage_url):
    def configure(connection, _):
        connection.execute("SET enable_sort = off")
        connection.commit()

    with listening("connect", configure), opened(mesh_storage_url) as storage, storage.begin() as uow:
        assert read_library_settings(uow) == {"off"}
        assert uow.session.scalar(text(f"SELECT {SETTINGS}")).startswith("on off on")


@pytest.mark.parametrize("event", ["begin", "before_cursor_execute", "after_cursor_execute", "commit"])
def test_listener_that_is_added_later_sees_the_usual_settings(storage, event):
    seen = set()

    def look(connection, *_):
        seen.update(connection.connection.driver_connection.execute("SHOW enable_seqscan").fetchone())

    storage.state.find("a")
    with listening(event, look), storage.begin() as uow:
        assert read_library_settings(uow) == {"off"}
    assert seen == {"on"}


def test_session_can_still_choose_its_isolation_level(storage):
    storage.state.find("a")
    with storage.begin() as uow:
        uow.session.execute(text("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"))
        assert uow.session.scalar(func.current_setting("transaction_isolation").select()) == "serializable"


@pytest.mark.parametrize("table", ["nodes", "tokens", "scopes"])
def test_application_trigger_sees_the_usual_settings(mesh_storage_url, raw, table):
    raw.execute("""
        CREATE TABLE tokens (node_id text PRIMARY KEY REFERENCES nodes ON DELETE CASCADE);
        CREATE TABLE scopes (node_id text REFERENCES tokens ON DELETE CASCADE);
        CREATE TABLE seen (value text)
    """)
    record = "INSERT INTO public.seen VALUES (current_setting('enable_seqscan')); RETURN NULL;"
    with trigger(raw, record, f"TRIGGER audit AFTER DELETE ON {table}"), opened(mesh_storage_url) as storage:
        added = storage.nodes.add(node())
        raw.execute("INSERT INTO tokens VALUES (%s)", [added.id])
        storage.nodes.delete_many(Node.id.in_([added.id]))
    assert raw.execute("TABLE seen").fetchall() == [("on",)]


@pytest.mark.parametrize(
    ("function", "fired_by"),
    [("mesh_audit", "UPDATE ON mesh"), ("audit", "UPDATE ON contracts"), ("audit", "INSERT ON mesh_changes")],
)
def test_indirect_trigger_sees_the_usual_settings(mesh_storage_url, raw, function, fired_by):
    with opened(mesh_storage_url) as storage:
        mesh = storage.meshes.add(Mesh(name="red"))
    raw.execute(f"""
        CREATE TABLE contracts (mesh_name text REFERENCES mesh (mesh_name) ON UPDATE CASCADE);
        INSERT INTO contracts VALUES ('red');
        CREATE TABLE seen (value text);
        CREATE FUNCTION {function}() RETURNS trigger LANGUAGE plpgsql SET search_path = public
        AS $$ BEGIN INSERT INTO seen VALUES (current_setting('enable_seqscan')); RETURN NULL; END $$;
        CREATE TRIGGER audit AFTER {fired_by} FOR EACH ROW EXECUTE FUNCTION {function}()
    """)
    with opened(mesh_storage_url) as storage:
        mesh.name = "blue"
        storage.meshes.update(mesh)
    assert raw.execute("TABLE seen").fetchall() == [("on",)]


def test_library_triggers_are_recognized(raw):
    names = raw.execute("SELECT tgfoid::regproc::text FROM pg_trigger WHERE tgname ~ '^(mesh|nodes|routes)_'")
    assert {name for (name,) in names} <= {*query_plans.TRIGGER_FUNCTIONS}


@pytest.mark.parametrize(
    ("plan", "can_replace", "forced"), [(Plan.ONE_ROW, True, 6), (Plan.APPEND, True, 6), (Plan.APPEND, False, 8)]
)
def test_statement_sends_no_settings_once_its_plan_is_cached(storage, monkeypatch, plan, can_replace, forced):
    monkeypatch.setattr(connection, "CAN_CLOSE", can_replace)
    lookup = Statement(f"SELECT {SETTINGS} FROM mesh_changes_epoch", plan=plan)
    with storage.begin() as uow:
        seen = [uow._transaction.fetch_one(lookup)[0].split()[0] for _ in range(8)]
    assert seen == ["off"] * forced + ["on"] * (8 - forced)


@pytest.mark.one_server
@pytest.mark.skipif(not connection.CAN_CLOSE, reason="needs libpq 17")
def test_log_append_sends_no_settings_once_its_plan_is_cached(mesh_storage_databases):
    with mesh_storage_databases.fresh() as url, psycopg.connect(url, autocommit=True) as owner:
        owner.execute("ALTER TABLE mesh_consensus_log ADD seen text DEFAULT current_setting('enable_seqscan')")
        with opened(url) as storage:
            for index in range(1, 11):
                storage.consensus_log.append(1, index, {})
        seen = [value for (value,) in owner.execute("SELECT seen FROM mesh_consensus_log ORDER BY index")]
    assert (seen[0], seen[-1]) == ("off", "on")


def test_lookup_with_other_parameter_types_gets_the_settings_again(storage):
    lookup = Statement(f"SELECT {SETTINGS} FROM mesh_changes_epoch WHERE :number > 0", plan=Plan.ONE_ROW)
    with storage.begin() as uow:
        for number in (1, 2**40):  # psycopg sends these as smallint and bigint.
            seen = [uow._transaction.fetch_one(lookup, {"number": number})[0].split()[0] for _ in range(8)]
            assert seen == ["off"] * 6 + ["on"] * 2


@pytest.mark.parametrize("privilege", ["EXECUTE ON FUNCTION set_config", "SELECT ON pg_proc", "SELECT ON pg_trigger"])
def test_service_works_on_a_hardened_database(mesh_storage_databases, service, privilege):
    with mesh_storage_databases.fresh() as owner_url, psycopg.connect(owner_url, autocommit=True) as owner:
        url = service.url(owner_url)
        owner.execute(f"REVOKE {privilege} FROM PUBLIC")
        with opened(url) as storage:
            storage.nodes.add(node())
            assert storage.nodes.count() == 1
            assert storage.messages.claim("gw") == []


@pytest.mark.one_server
def test_trigger_on_node_states_sees_the_usual_settings(mesh_storage_url, raw):
    raw.execute("CREATE TABLE seen (value text)")
    record = "INSERT INTO public.seen VALUES (current_setting('enable_seqscan')); RETURN NULL;"
    with (
        trigger(raw, record, "TRIGGER audit AFTER DELETE ON mesh_node_state FOR EACH ROW"),
        opened(mesh_storage_url) as storage,
    ):
        meshes = storage.meshes.add_many([Mesh(name="red"), Mesh(name="blue")])
        first, _ = storage.nodes.add_many(Node(name="gw", ip_address="192.0.2.1", mesh_id=mesh.id) for mesh in meshes)
        storage.node_states.put("gw", {})
        storage.nodes.delete(first.id)
    assert raw.execute("TABLE seen").fetchall() == [("on",)]
