"""`isolate_tenants` and `isolate_table`, and the administration of a database that they have changed."""

import io
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import psycopg
import pytest
import sqlalchemy.exc
from alembic import command
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from mesh_storage import (
    ConfigurationError,
    ConflictError,
    Message,
    SchemaMismatchError,
    backup,
    models,
    schema,
    topology,
)
from tests.schema.alembic_environment import Environment
from tests.support import batches
from tests.support.helpers import ids, logged, node, opened, refused
from tests.support.processes import eventually
from tests.support.schema_helpers import check, execute, rows
from tests.telemetry.recorder import Recorder
from tests.tenants.conftest import acting_as
from tests.tenants.isolated import (
    TABLES,
    add_own_policies,
    dump,
    isolate,
    populate,
    revision,
    run_as,
    service_of,
    transaction_of,
    with_listener,
)

DEFINITIONS = """
    SELECT concat_ws(' ', tablename, policyname, permissive, qual) FROM pg_policies
    UNION ALL SELECT concat(pg_get_triggerdef(oid), tgenabled) FROM pg_trigger WHERE NOT tgisinternal
    UNION ALL SELECT concat(pg_get_functiondef(oid), proacl) FROM pg_proc WHERE starts_with(proname, 'mesh_check')
    UNION ALL SELECT relname FROM pg_class WHERE relrowsecurity
    UNION ALL SELECT concat_ws(' ', table_name, is_nullable, column_default) FROM information_schema.columns
    WHERE column_name = 'tenant' ORDER BY 1
"""
FILES = "SELECT relname, relfilenode FROM pg_class WHERE relnamespace = 'public'::regnamespace ORDER BY 1"
WAITING = (
    "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE NOT granted AND datname = current_database()"
)
ISOLATE = (
    "from mesh_storage import schema; schema.isolate_tenants(op, 'red'); schema.isolate_table(op, 'depots', 'red')"
)


class Base(DeclarativeBase):
    pass


class Depot(Base):
    __tablename__ = "depots"

    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str] = models.tenant_column()


@pytest.fixture
def url(mesh_storage_url):
    return mesh_storage_url


@pytest.fixture
def service(url):
    with service_of(url) as service_url:
        yield service_url


def test_existing_rows_go_to_the_owner_without_a_rewrite(url, service, mesh_storage):
    populate(mesh_storage, "red")
    execute(url, "CREATE TABLE sites AS SELECT 1 AS id")
    files = rows(url, FILES)
    isolate(url, "sites", owner="red")
    assert rows(url, FILES) == files
    for table in (*TABLES, "sites"):
        assert run_as(service, "red", f"SELECT DISTINCT tenant FROM {table}") == [("red",)]
        assert run_as(service, "blue", f"SELECT tenant FROM {table}") == []
        with pytest.raises(psycopg.Error, match="no tenant is selected"):
            run_as(service, "", f"SELECT tenant FROM {table}")
    assert {name for (name,) in rows(url, "SELECT relname FROM pg_class WHERE relrowsecurity")} == {*TABLES, "sites"}
    check(url)


def test_repeated_isolation_changes_nothing(url, mesh_storage):
    populate(mesh_storage, "red")
    isolate(url, owner="red")
    before = rows(url, DEFINITIONS), dump(url, "red")
    for owner in (None, "blue"):
        isolate(url, owner=owner)
        assert (rows(url, DEFINITIONS), dump(url, "red")) == before


def test_leases_and_schedules_go_to_the_service_and_keep_their_holder(url, mesh_storage):
    stop = threading.Event()
    mesh_storage.every("sweep", 0.01, lambda _: stop.set(), stop=stop)
    mesh_storage.state.put("expiring", b"", ttl=3600)
    with mesh_storage.lease("controller", b"me", ttl=3600) as lease:
        isolate(url, owner=7)
        with mesh_storage.begin(lease=lease) as uow:
            uow.runtime_config.put("fenced", 1)
        owners = dict(rows(url, "SELECT key, tenant FROM mesh_state"))
    assert owners.pop("expiring") == "7"
    assert {"controller", "mesh_storage/tasks/sweep"} <= owners.keys()
    assert {*owners.values()} == {"mesh_storage"}


@pytest.mark.parametrize("owner", [None, ""])
def test_rows_without_an_owner_are_refused(url, mesh_storage, owner):
    mesh_storage.nodes.add(node())
    with refused(None, "nodes has rows without a tenant"):
        isolate(url, owner=owner)
    assert not rows(url, "SELECT FROM pg_policy")


def test_invalid_arguments_are_refused(url):
    execute(url, "CREATE VIEW shown AS SELECT 1")
    for owner in ("mesh_storage", 1.5, "a\0"):
        with refused("owner"):
            isolate(url, owner=owner)
    with refused("name"):
        isolate(url, Depot)
    for name, problem in [("absent", "no table"), ("shown", "no table"), ("public.mesh_changes", "of mesh_storage")]:
        with refused(None, problem):
            isolate(url, name)


def test_missing_schema_is_refused(mesh_storage_databases):
    with mesh_storage_databases.fresh(with_schema=False) as url, pytest.raises(SchemaMismatchError, match="upgrade"):
        isolate(url)


def test_distributed_database_is_refused(url, mesh_storage):
    execute(url, "ALTER TABLE mesh_messages DROP CONSTRAINT mesh_messages_pkey, ADD PRIMARY KEY (to_node, id)")
    with pytest.raises(ConfigurationError, match="Citus"):
        isolate(url)
    with pytest.raises(ConfigurationError, match="Citus"):
        mesh_storage.erase_tenant("red")


@pytest.mark.parametrize("kind", ["text", "uuid"])
def test_existing_columns_and_policies_stay(url, service, kind):
    red, blue = str(uuid4()), str(uuid4())
    add_own_policies(url, kind=kind)
    execute(url, "CREATE POLICY everyone ON nodes USING (true)")
    with with_listener(opened, service) as storage:
        populate(storage, red)
        before = dump(url, red)
        isolate(url)
        populate(storage, blue)
        with acting_as(blue):
            assert storage.nodes.count() == 2
    assert dump(url, red) == before
    policies = rows(url, "SELECT policyname FROM pg_policies WHERE tablename = 'nodes' ORDER BY 1")
    assert policies == [("everyone",), ("mesh_tenant",), ("own",)]


@pytest.mark.parametrize("column", ["varchar(3)", "char(3)", "text DEFAULT 'old'"])
def test_prepared_column_gets_the_default_and_its_missing_values(url, service, column):
    execute(url, f"CREATE TABLE sites (id int, tenant {column})", "INSERT INTO sites VALUES (1, NULL), (2, 'tan')")
    with refused(None, "sites has rows without a tenant"):
        isolate(url, "sites")
    isolate(url, "sites", owner="red")
    assert run_as(service, "red", "INSERT INTO sites VALUES (3) RETURNING tenant") == [("red",)]
    assert run_as(service, "red", "SELECT id FROM sites ORDER BY id") == [(1,), (3,)]
    assert run_as(service, "reddish", "SELECT id FROM sites") == []


@pytest.mark.parametrize("name", ['My App.100% :of "it\'s" $do$', '"My App"."100% :of ""it\'s"" $do$"'])
@pytest.mark.parametrize("is_offline", [False, True], ids=["online", "offline"])
def test_names_and_owners_may_have_any_characters(url, service, name, is_offline):
    table = '"My App"."100% :of ""it\'s"" $do$"'
    owner = "o'\\ :x %s $body$ ü"
    execute(url, 'CREATE SCHEMA "My App"', f"CREATE TABLE {table} AS SELECT 1 AS id")
    if is_offline:
        script = io.StringIO()
        op = Operations(MigrationContext.configure(url="postgresql://", opts={"as_sql": True, "output_buffer": script}))
        schema.isolate_tenants(op)
        schema.isolate_table(op, name, owner=owner)
        execute(url, script.getvalue())
    else:
        isolate(url, name, owner=owner)
    assert run_as(service, owner, f"INSERT INTO {table} VALUES (2) RETURNING tenant") == [(owner,)]
    with opened(service) as storage:
        assert storage.erase_tenant(owner)['My App.100% :of "it\'s" $do$'] == 2


def test_partitions_are_isolated_too(url, service):
    execute(
        url,
        "CREATE TABLE events (id int) PARTITION BY RANGE (id)",
        "CREATE TABLE early PARTITION OF events FOR VALUES FROM (0) TO (10)",
        "INSERT INTO events VALUES (1)",
    )
    isolate(url, "events", owner="red")
    execute(url, "CREATE TABLE late PARTITION OF events DEFAULT")
    isolate(url, "events")
    run_as(service, "red", "INSERT INTO events VALUES (11)")
    for table in ("events", "early", "late"):
        assert run_as(service, "red", f"TABLE {table}")
        assert not run_as(service, "blue", f"TABLE {table}")


@pytest.mark.parametrize("is_new", [False, True], ids=["existing table", "autogenerated table"])
def test_revision_leaves_no_difference_to_the_models(url, tmp_path, is_new):
    environment = Environment(tmp_path / "migrations", Base.metadata, compare_server_default=True)
    if is_new:
        environment.revise(url=url)
    else:
        environment.revise("op.create_table('depots', sa.Column('id', sa.Integer, primary_key=True))")
    environment.revise(ISOLATE)
    environment.upgrade(url)
    environment.check(url)


def test_script_of_a_revision_isolates_the_tables(url, service, tmp_path):
    execute(url, "CREATE TABLE depots AS SELECT 1 AS id")
    environment = Environment(tmp_path / "migrations", Base.metadata)
    environment.revise(ISOLATE)
    config = environment.config()
    config.output_buffer = io.StringIO()
    command.upgrade(config, "head", sql=True)
    execute(url, config.output_buffer.getvalue())
    assert run_as(service, "red", "TABLE depots") == [(1, "red")]
    assert run_as(service, "blue", "TABLE depots") == []


@pytest.mark.parametrize("order", [("nodes", "mesh_state"), ("depots", "nodes"), ("nodes", "depots")], ids=" ".join)
def test_isolation_yields_to_a_transaction_that_needs_another_table(url, order):
    execute(url, "CREATE TABLE depots (id int)")
    with ThreadPoolExecutor(1) as threads, psycopg.connect(url) as running:
        running.execute(f"DELETE FROM {order[0]}")
        migration = threads.submit(isolate, url, "depots")
        eventually(lambda: rows(url, WAITING) == [(1,)])
        running.execute(f"DELETE FROM {order[1]}")
        running.commit()
        migration.result()


def test_isolation_times_out_if_earlier_locks_of_its_revision_block_a_transaction(url):
    execute(url, "CREATE TABLE unexpected (id int)")
    with ThreadPoolExecutor(1) as threads, psycopg.connect(url) as running:
        running.execute("DELETE FROM unexpected")
        with pytest.raises(sqlalchemy.exc.OperationalError) as raised, revision(url) as op:
            schema.isolate_tenants(op)
            blocked = threads.submit(running.execute, "DELETE FROM nodes")
            schema.isolate_table(op, "unexpected")
        assert isinstance(raised.value.orig, psycopg.errors.LockNotAvailable)
        blocked.result()


@pytest.mark.heavy
def test_isolation_succeeds_while_a_busy_service_uses_the_tables_in_any_order(url, service):
    execute(url, "CREATE TABLE depots (id int)")
    stop = threading.Event()
    orders = [("depots", "nodes"), ("nodes", "depots"), ("mesh_state", "mesh_messages"), ("mesh_messages", "mesh")]
    started = threading.Barrier(2 * len(orders) + 1)

    def serve(tables):
        with psycopg.connect(service, autocommit=True) as connection:
            connection.execute("SET app.tenant = 'red'")
            started.wait()
            while not stop.is_set():
                with connection.transaction():
                    for table in tables:
                        connection.execute(f"DELETE FROM {table}")

    with ThreadPoolExecutor(2 * len(orders)) as threads:
        workers = [threads.submit(serve, tables) for tables in 2 * orders]
        try:
            started.wait()
            isolate(url, "depots")
        finally:
            stop.set()
    for worker in workers:
        worker.result()


def test_dropping_the_column_undoes_the_isolation(url, service):
    execute(url, "CREATE TABLE sites (node_id text REFERENCES nodes DEFERRABLE)")
    isolate(url, "sites")
    execute(url, "ALTER TABLE sites DROP COLUMN tenant CASCADE")
    run_as(service, "", "INSERT INTO sites VALUES (NULL)")
    execute(url, *(f"ALTER TABLE {table} DROP COLUMN tenant CASCADE" for table in TABLES))
    with opened(service) as storage:
        populate(storage, "red")


def test_shared_queries_work_without_a_tenant(url, service, open_storage, caplog):
    isolate(url)
    recorder = Recorder()
    with with_listener(open_storage, service, telemetry=recorder.telemetry(statistics=True)) as storage:
        with batches.started(storage, [acting_as("red")(lambda: storage.messages.claim("gw", wait=60))]) as (poll,):
            with acting_as("red"):
                storage.messages.send(Message(id="hello", from_node="api", to_node="gw", content=b""), delay=0.1)
            assert ids(poll.result(30)) == ["hello"]
        assert "mesh_storage.delivery.backlog" in recorder.metrics()
        assert storage.health().ok
    assert not logged(caplog, "private_polls")
    warnings = {vars(record)["event"] for record in caplog.records if record.levelname == "WARNING"}
    assert warnings == {"gauges_omitted", "sharing_disabled"}


def test_change_feed_shows_only_the_tenants_rows(url, service):
    isolate(url)
    with with_listener(opened, service) as storage, acting_as("red"), closing(storage.watch("nodes", "state")) as watch:
        assert not next(watch).changes
        populate(storage, "blue")
        storage.state.put("mine", b"")
        assert [change.key for change in next(watch).changes] == ["mine"]


def test_topology_is_exported_and_imported_for_one_tenant(url, service, tmp_path):
    isolate(url)
    with with_listener(opened, service) as storage:
        populate(storage, "red")
        populate(storage, "blue")
        with acting_as("red"):
            topology.export_file(storage, tmp_path / "red.json")
        storage.erase_tenant("red")
        with acting_as("green"):
            topology.import_file(storage, tmp_path / "red.json")
    assert [len(dump(url, "green")[table]) for table in ("mesh", "nodes", "routes")] == [1, 2, 1]


def test_administration_keeps_the_isolation(url, service):
    execute(url, "CREATE TABLE sites (id int PRIMARY KEY)")
    isolate(url, "sites")
    with revision(url) as op:
        schema.watch_table(op, "sites")
    before = rows(url, DEFINITIONS)
    assert schema.repair(url) == ()
    schema.grants(url, service=rows(service, "SELECT current_user")[0][0], tables=["sites"], apply=True)
    execute(url, "REVOKE EXECUTE ON ALL FUNCTIONS IN SCHEMA public FROM PUBLIC")
    run_as(service, "red", "INSERT INTO sites VALUES (1)")
    assert rows(url, DEFINITIONS) == before
    assert rows(url, "SELECT FROM mesh_changes WHERE key = '1'")


@pytest.mark.heavy
def test_library_can_be_downgraded_and_upgraded(url):
    isolate(url)
    before = rows(url, DEFINITIONS)
    schema.downgrade("0028", url)
    schema.upgrade(url)
    assert rows(url, DEFINITIONS) == before
    schema.downgrade("base", url, discard=True)


def test_refused_backup_names_the_reader_and_no_statement(url, service, tmp_path):
    isolate(url)
    with pytest.raises(ConfigurationError, match="--reader") as raised:
        backup.backup(service, tmp_path / "backup")
    assert "ALTER ROLE" not in str(raised.value)


@pytest.mark.heavy
def test_restore_keeps_the_isolation(url, mesh_storage_databases, tmp_path):
    execute(url, "CREATE TABLE sites (id int PRIMARY KEY, node_id text REFERENCES nodes DEFERRABLE)")
    isolate(url, "sites")
    with with_listener(opened, url) as storage:
        gateway = populate(storage, "red")
        populate(storage, "blue")
    run_as(url, "red", f"INSERT INTO sites VALUES (1, '{gateway.id}')")
    backup.backup(url, tmp_path / "backup", verify=True)
    expected = rows(url, DEFINITIONS), dump(url, "red", "sites")
    with mesh_storage_databases.fresh(with_schema=False) as empty, mesh_storage_databases.fresh() as shared:
        for target in (empty, url):
            backup.restore(target, tmp_path / "backup", overwrite_all=True)
            assert (rows(target, DEFINITIONS), dump(target, "red", "sites")) == expected
            with pytest.raises(psycopg.errors.ForeignKeyViolation), transaction_of(target, "blue") as connection:
                connection.execute("INSERT INTO sites VALUES (2, %s)", [gateway.id])
        with pytest.raises(ConflictError, match="columns that the tables lack"):
            backup.restore(shared, tmp_path / "backup", overwrite_all=True)


@pytest.mark.heavy
def test_backup_from_before_the_isolation_cannot_overwrite_it(url, mesh_storage, tmp_path):
    populate(mesh_storage, "red")
    backup.backup(url, tmp_path / "backup")
    isolate(url, owner="red")
    before = rows(url, DEFINITIONS), dump(url, "red")
    with pytest.raises(ConflictError, match="column tenant"):
        backup.restore(url, tmp_path / "backup", overwrite=True)
    assert (rows(url, DEFINITIONS), dump(url, "red")) == before
