"""A backup without options recovers a whole application on another server, and never widens access to it."""

import os
import subprocess
import sys

import pytest

from mesh_storage import ConfigurationError, ConflictError, InvalidInputError, MeshStorage, Node, backup, schema
from mesh_storage._postgres.blocking import engine
from mesh_storage._postgres.connect.target import Server
from mesh_storage.backup import client_tools
from mesh_storage.cli import Exit, main
from tests.backup.helpers import definition, downgrade, find_matching_tools, run, server_of, texts

ROLE = f"drill_tenant_{os.getpid()}"
APPLICATION = """
    CREATE SCHEMA billing;
    CREATE TYPE billing.currency AS ENUM ('EUR', 'USD');
    CREATE CAST (varchar AS billing.currency) WITH INOUT AS IMPLICIT;
    CREATE FUNCTION tenant() RETURNS text LANGUAGE sql STABLE AS $$ SELECT current_setting('app.tenant', true) $$;
    CREATE FUNCTION normalize_owner(text) RETURNS text LANGUAGE sql AS $$ SELECT lower($1) $$;
    CREATE FUNCTION set_owner() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        NEW.owner := normalize_owner(NEW.owner); RETURN NEW;
    END $$;
    CREATE FUNCTION billing.refund() RETURNS int LANGUAGE sql SECURITY DEFINER RETURN 1;
    REVOKE EXECUTE ON FUNCTION billing.refund, mesh_delivery_hint, pg_sleep(float8) FROM PUBLIC;

    ALTER TABLE nodes ADD owner text CONSTRAINT owner_is_short CHECK (length(owner) < 20);
    CREATE INDEX nodes_owner_idx ON nodes (owner);
    CREATE TRIGGER set_owner BEFORE INSERT ON nodes FOR EACH ROW EXECUTE FUNCTION set_owner();
    COMMENT ON TRIGGER set_owner ON nodes IS '100% lower case';
    ALTER TABLE nodes ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON nodes TO {role} USING (owner = tenant());

    CREATE TABLE billing.payments (
        id bigint GENERATED ALWAYS AS IDENTITY, month int, node_id text REFERENCES nodes, currency billing.currency,
        PRIMARY KEY (id, month)
    ) PARTITION BY RANGE (month);
    CREATE TABLE billing.payments_1 PARTITION OF billing.payments FOR VALUES FROM (1) TO (2);
    CREATE TABLE billing.payments_2 PARTITION OF billing.payments FOR VALUES FROM (2) TO (3);
    CREATE INDEX ON billing.payments (node_id);
    CREATE TRIGGER quiet BEFORE UPDATE ON billing.payments
        FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
    ALTER TABLE billing.payments ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE POLICY own ON billing.payments USING (node_id IN (SELECT node_id FROM nodes));
    CREATE TABLE orders (id serial PRIMARY KEY, payment bigint, month int,
        FOREIGN KEY (payment, month) REFERENCES billing.payments);
    CREATE TABLE markers ();
    CREATE VIEW billing.totals AS
        SELECT nodes.node_id, node_name, count(id) FROM nodes LEFT JOIN billing.payments USING (node_id)
        GROUP BY nodes.node_id;
    CREATE MATERIALIZED VIEW billing.order_count AS SELECT count(*) FROM orders;
    CREATE FUNCTION list_orders() RETURNS SETOF orders LANGUAGE sql AS 'TABLE orders';
"""
ROWS = """
    UPDATE nodes SET owner = node_name;
    INSERT INTO billing.payments (month, node_id, currency)
        SELECT month, node_id, 'EUR' FROM nodes, generate_series(1, 2) AS month;
    INSERT INTO orders (payment, month) SELECT id, month FROM billing.payments;
    INSERT INTO markers DEFAULT VALUES;
    REFRESH MATERIALIZED VIEW billing.order_count
"""
ENV = """
from alembic import context
from mesh_storage import models, schema
schema.run_migrations(context, models.Base.metadata)
"""
REVISION = """
from alembic import op
revision, down_revision = "a1", None
def upgrade():
    op.get_bind().connection.driver_connection.execute({sql!r})
"""
STARTED_ANEW = ("mesh_changes", "mesh_changes_epoch", "mesh_commits", "mesh_version_seq", "mesh_deliveries_seq_seq")


def dump(server):
    with engine.connect(server.connect) as connection:
        environment, public = client_tools.same_server(connection)
        command = [find_matching_tools(connection).directory / "pg_dump", f"--dbname={public}"]
    command += [f"--exclude-table-data={name}" for name in STARTED_ANEW]
    text = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    return [line for line in text.splitlines() if not line.startswith(("\\restrict", "\\unrestrict"))]


def add_rows(url):
    with MeshStorage.open(url) as storage:
        storage.nodes.add_many([Node(name=name, ip_address="10.0.0.1") for name in ("red", "blue")])
    run(server_of(url), ROWS)


def log_in(server):
    return Server({**server.connect, "user": ROLE, "password": "hush"})


@pytest.fixture
def source(mesh_storage_databases, bare):
    """Yield the URL of a deployed database. `bare` is an empty one."""
    with mesh_storage_databases.fresh() as url:
        run(bare, f"CREATE ROLE {ROLE} LOGIN PASSWORD 'hush'")
        yield url
    run(bare, f"DROP OWNED BY {ROLE} CASCADE", f"DROP ROLE {ROLE}")


@pytest.fixture
def application(source):
    run(server_of(source), APPLICATION.format(role=ROLE))
    add_rows(source)
    return server_of(source)


@pytest.mark.heavy
@pytest.mark.guarantee(name="restore")
def test_default_backup_recovers_the_application_on_another_server(tmp_path):
    def alembic(url, *arguments):
        command = [sys.executable, "-m", "alembic", *arguments]
        environment = {**os.environ, "MESH_STORAGE_URL": url}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stderr

    with MeshStorage.open("memory:") as lost, MeshStorage.open("memory:") as spare:
        run(server_of(lost.url), f"CREATE ROLE {ROLE}")
        alembic(lost.url, "init", "migrations")
        (tmp_path / "migrations/env.py").write_text(ENV)
        (tmp_path / "migrations/versions/a1.py").write_text(REVISION.format(sql=APPLICATION.format(role=ROLE)))
        alembic(lost.url, "upgrade", "head")
        add_rows(lost.url)
        assert main(["backup", str(tmp_path / "monday"), "--verify", "--url", lost.url]) == Exit.OK

        run(server_of(spare.url), "CREATE DATABASE recovered")
        url = spare.url.replace("/mesh?", "/recovered?")
        with pytest.raises(ConfigurationError, match=f"policy nodes own needs.*{ROLE}"):
            backup.restore(url, tmp_path / "monday")
        assert texts(server_of(url), "SELECT count(*) FROM pg_class WHERE oid >= 16384") == [0]
        run(server_of(url), f"CREATE ROLE {ROLE}")
        assert main(["restore", str(tmp_path / "monday"), "--url", url]) == Exit.OK

        expected = dump(server_of(lost.url))
        assert dump(server_of(url)) == expected
        assert "Running upgrade" not in alembic(url, "upgrade", "head")
        assert dump(server_of(url)) == expected
        with MeshStorage.open(url) as storage:
            assert storage.health().ok
            storage.nodes.add(Node(name="green", ip_address="10.0.0.2"))
        assert texts(server_of(url), "TABLE billing.order_count") == [4]


def test_restore_completes_a_deployed_database(application, bare, tmp_path):
    backup.backup(application, tmp_path / "monday")
    schema.deploy.upgrade_server(bare)
    with pytest.raises(ConflictError, match="the backup has columns that the tables lack"):
        backup.restore(bare, tmp_path / "monday")
    run(
        bare,
        "ALTER TABLE nodes ADD owner text",
        "REVOKE EXECUTE ON FUNCTION mesh_delivery_hint, pg_sleep(float8) FROM PUBLIC",
    )
    backup.restore(bare, tmp_path / "monday")
    assert dump(bare) == dump(application)


def test_overwrite_does_not_rewind_the_applications_tables(application, source, tmp_path, capsys):
    path = str(tmp_path / "monday")
    backup.backup(application, path)
    before = dump(application)
    run(
        application,
        "CREATE TABLE billing.payments_3 PARTITION OF billing.payments FOR VALUES FROM (3) TO (4)",
        "INSERT INTO billing.payments (id, month) OVERRIDING SYSTEM VALUE VALUES (9, 3)",
        "INSERT INTO orders VALUES (9); REFRESH MATERIALIZED VIEW billing.order_count",
    )
    later = dump(application)
    assert main(["restore", path, "--overwrite", "--url", source]) == Exit.FAILED
    error = capsys.readouterr().err
    assert all(
        text in error for text in ("billing.payments_1", "billing.payments_3", "public.orders", "--overwrite-all")
    )
    assert dump(application) == later
    assert main(["restore", path, "--overwrite-all", "--url", source]) == Exit.OK
    assert texts(application, "SELECT count(*) FROM billing.payments_3 UNION ALL TABLE billing.order_count") == [0, 4]
    run(application, "ALTER TABLE billing.payments DETACH PARTITION billing.payments_3; DROP TABLE billing.payments_3")
    assert dump(application) == before


@pytest.mark.parametrize(
    "loss",
    [
        "DROP SCHEMA billing CASCADE",
        "DROP TABLE nodes, billing.payments CASCADE",
        "DROP FUNCTION set_owner CASCADE; ALTER TABLE nodes DISABLE ROW LEVEL SECURITY; DROP POLICY own ON nodes",
        "DELETE FROM orders; ALTER TABLE billing.payments DETACH PARTITION billing.payments_2",
        "DROP TABLE billing.payments_2 CASCADE",
    ],
)
def test_restore_creates_what_was_dropped(application, tmp_path, loss):
    backup.backup(application, tmp_path / "monday")
    before = dump(application)
    run(application, loss)
    backup.restore(application, tmp_path / "monday", overwrite_all=True)
    assert dump(application) == before


def test_named_table_brings_its_partitions_and_all_functions_that_can_exist(application, bare, tmp_path):
    manifest = backup.backup(application, tmp_path / "monday", tables=["billing.payments"])
    assert manifest.own_tables.keys() == {"billing.payments", "billing.payments_1", "billing.payments_2"}
    backup.restore(bare, tmp_path / "monday")
    found = "SELECT concat_ws(' ', to_regproc('normalize_owner'), to_regproc('list_orders'), to_regclass('orders'))"
    assert texts(bare, found) == ["normalize_owner"]
    backup.restore(application, tmp_path / "monday", overwrite=True)
    assert texts(application, "SELECT count(*) FROM billing.payments UNION ALL SELECT count(*) FROM orders") == [4, 4]


@pytest.mark.parametrize(
    ("kind", "sql"),
    [
        (
            "FUNCTION",
            "FUNCTION report() RETURNS bigint LANGUAGE sql SECURITY DEFINER RETURN (SELECT count(*) FROM nodes)",
        ),
        ("VIEW", "VIEW report AS SELECT count(*) FROM nodes"),
        ("MATERIALIZED VIEW", "MATERIALIZED VIEW report AS SELECT count(*) FROM nodes"),
    ],
)
def test_definer_keeps_its_owner_or_the_restore_fails(source, bare, tmp_path, kind, sql):
    server, analyst = server_of(source), f"analyst_{ROLE}"
    run(server, f"CREATE ROLE {analyst}", f"CREATE {sql}", f"ALTER {kind} report OWNER TO {analyst}")
    try:
        backup.backup(server, tmp_path / "monday")
        run(bare, f"GRANT CREATE ON SCHEMA public TO {ROLE}")
        with pytest.raises(ConfigurationError, match=f"report.* must keep its owner {analyst}"):
            backup.restore(log_in(bare), tmp_path / "monday")
        run(bare, f"REVOKE CREATE ON SCHEMA public FROM {ROLE}")
        backup.restore(bare, tmp_path / "monday")
        assert definition(bare) == definition(server)
    finally:
        run(bare, f"DROP OWNED BY {analyst}")
        run(server, f"DROP OWNED BY {analyst}", f"DROP ROLE {analyst}")


def test_restore_fails_instead_of_omitting_an_index_or_a_generated_column(source, bare, tmp_path):
    server = server_of(source)
    run(
        server,
        "CREATE TABLE orders (reference text); CREATE UNIQUE INDEX reference_key ON orders (reference)",
        "ALTER TABLE nodes ADD upper_name text GENERATED ALWAYS AS (upper(node_name)) STORED",
        "CREATE TEXT SEARCH CONFIGURATION words (COPY = simple)",
    )
    backup.backup(server, tmp_path / "monday")
    backup.restore(server, tmp_path / "monday")
    run(server, "ALTER TABLE orders RENAME TO broken_orders")
    with pytest.raises(ConflictError, match="index reference_key cannot be created"):
        backup.restore(server, tmp_path / "monday")
    schema.deploy.upgrade_server(bare)
    with pytest.raises(ConflictError, match=r"columns that the tables lack.*upper_name"):
        backup.restore(bare, tmp_path / "monday")


def test_backup_of_one_deployment_leaves_out_the_others(source, bare, tmp_path):
    run(server_of(source), "CREATE SCHEMA red; CREATE SCHEMA blue; CREATE SCHEMA shared")
    red, blue = (f"{source}&options=-csearch_path%3D{name}" for name in ("red", "blue"))
    for url in (red, blue):
        schema.upgrade(url)
        run(server_of(url), "CREATE TABLE notes AS SELECT 1 AS id; CREATE FUNCTION secret() RETURNS int RETURN 1")
    run(
        server_of(source),
        "CREATE TABLE shared.plans (id int); CREATE FUNCTION shared.tenant() RETURNS text RETURN 'red'",
        "CREATE POLICY own ON red.nodes USING (region_id = shared.tenant())",
    )
    backup.backup(red, tmp_path / "monday")
    assert b"blue" not in (tmp_path / "monday/dump/toc.dat").read_bytes()
    run(bare, "CREATE SCHEMA red")
    backup.restore(Server({**bare.connect, "options": "-csearch_path=red"}), tmp_path / "monday")
    assert texts(bare, "SELECT DISTINCT schemaname FROM pg_stat_user_tables") == ["red"]
    others = "SELECT oid::regproc::text FROM pg_proc WHERE oid >= 16384 AND pronamespace <> 'red'::regnamespace"
    assert (texts(bare, others), texts(bare, "TABLE red.notes")) == (["shared.tenant"], [1])

    run(server_of(source), "INSERT INTO shared.plans VALUES (1); CREATE TABLE prices AS SELECT 1")
    with pytest.raises(
        InvalidInputError, match=r"would omit the shared tables public\.prices, shared\.plans; name the tables"
    ):
        backup.backup(red, tmp_path / "tuesday")
    assert [*backup.backup(red, tmp_path / "tuesday", tables=["notes"]).own_tables] == ["notes"]


def test_backup_leaves_out_a_providers_schema_except_for_what_the_application_needs(source, bare, tmp_path):
    server = server_of(source)
    provider = f"supabase_{os.getpid()}_admin"
    run(
        server,
        f"CREATE ROLE {provider}; CREATE SCHEMA auth AUTHORIZATION {provider}",
        "CREATE TABLE auth.users AS SELECT 1 AS id",
        "CREATE FUNCTION auth.uid() RETURNS text RETURN ''; CREATE FUNCTION auth.unused() RETURNS text RETURN ''",
        "CREATE POLICY own ON nodes USING (region_id = auth.uid())",
    )
    try:
        assert backup.backup(server, tmp_path / "monday").own_tables == {}
    finally:
        run(server, f"DROP OWNED BY {provider} CASCADE; DROP ROLE {provider}")
    backup.restore(bare, tmp_path / "monday")
    assert texts(bare, "SELECT proname FROM pg_proc WHERE pronamespace = 'auth'::regnamespace") == ["uid"]


@pytest.mark.heavy
def test_backup_of_an_earlier_revision_adds_no_object_to_the_current_schema(source, bare, tmp_path):
    server = server_of(source)
    schema.deploy.upgrade_server(bare)
    before = definition(bare)
    for revision in reversed(schema.revisions()[13:-1]):
        downgrade(server, revision)
        backup.backup(server, tmp_path / revision)
        backup.restore(bare, tmp_path / revision)
        assert definition(bare) == before, revision
