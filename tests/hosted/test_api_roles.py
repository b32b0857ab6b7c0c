"""Default privileges reach ordinary roles, but never open the library's tables to the roles of an HTTP data API."""

import pickle
import subprocess
from dataclasses import replace

import pytest
import sqlalchemy
from alembic import command

from mesh_storage import Health, MeshStorage, backup, schema
from mesh_storage.cli import main
from mesh_storage.testing import NodeFactory
from tests.docs.conftest import ROOT, run
from tests.support.postgres_servers import new_server
from tests.support.schema_helpers import as_user, execute, rows, run_alembic
from tools.archives import extract_backup

ROLES = """
    CREATE ROLE migrator LOGIN PASSWORD 'hush'; CREATE ROLE app LOGIN PASSWORD 'hush'; CREATE ROLE "100% reader";
    CREATE ROLE anon; CREATE ROLE authenticated; CREATE ROLE service_role BYPASSRLS; CREATE ROLE "Web User";
    CREATE ROLE visitors ROLE anon;
    CREATE ROLE authenticator LOGIN NOINHERIT IN ROLE anon, authenticated, service_role, "Web User";
    CREATE ROLE anonymous LOGIN PASSWORD 'hush'
"""
API = 'anon, authenticated, "Web User", visitors'
APPLICATION_TABLES = {"alerts", "sites", "sites_id_seq"}
# Make a commit fail if it would leave an object open, which also catches a revision that commits midway.
GUARD = """
    CREATE SCHEMA guard;
    CREATE TABLE guard.events ();
    CREATE FUNCTION guard.note() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
        AS 'BEGIN INSERT INTO guard.events DEFAULT VALUES; END';
    CREATE FUNCTION guard.inspect() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
    DECLARE name text;
    BEGIN
        FOR name IN
            SELECT object FROM (SELECT relname, relacl FROM pg_class UNION ALL SELECT proname, proacl FROM pg_proc)
            AS objects (object, acl), aclexplode(acl)
            WHERE grantee = ANY('{anon, authenticated}'::regrole[]) AND object ~ '^(mesh|nodes$|routes$)'
        LOOP
            RAISE '% is open', name;
        END LOOP;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER inspect AFTER INSERT ON guard.events INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION guard.inspect();
    CREATE EVENT TRIGGER note ON ddl_command_end WHEN TAG IN ('CREATE TABLE', 'CREATE SEQUENCE')
        EXECUTE FUNCTION guard.note()
"""
ENVIRONMENT = """
from alembic import context
from mesh_storage import schema
from mesh_storage.models import Base
schema.run_migrations(context, Base.metadata)
"""
REVISION = """
from alembic import op
revision = "a"
down_revision = None
def upgrade():
    op.execute("CREATE TABLE alerts (id int)")
"""


@pytest.fixture(scope="module")
def server_url(programs):
    """Yield the superuser's URL of a dedicated server, because roles are shared by all databases."""
    with new_server(programs, "-c", "listen_addresses=") as server:
        server.create()
        server.start()
        login = server.connect
        address = sqlalchemy.URL.create("postgresql", login["user"], login["password"], database="postgres")
        url = f"{address.render_as_string(hide_password=False).replace(' ', '%20')}?host={login['host']}"
        execute(url, ROLES)
        yield url


@pytest.fixture
def admin(server_url):
    execute(server_url, "CREATE DATABASE mesh OWNER migrator")
    yield server_url.replace("/postgres?", "/mesh?")
    execute(server_url, "DROP DATABASE mesh WITH (FORCE)")


@pytest.fixture
def url(admin):
    return as_user(admin, "migrator")


@pytest.fixture
def guarded(admin, url):
    """Set Supabase's default privileges, and reject any commit that leaves a new library table open."""
    grant_by_default(url, f"{API}, service_role")
    execute(admin, GUARD)
    yield
    assert tables_of(url, "service_role") >= {"nodes", "mesh_outcomes", "mesh_revision", "mesh_version_seq"}
    for role in ("anon", "authenticated", "Web User"):
        assert tables_of(url, role) <= APPLICATION_TABLES
    result = health(url)
    assert {name.removeprefix("public.") for name in result.exposed_tables} <= APPLICATION_TABLES
    assert len(result.advice) == bool(result.exposed_tables)


def grant_by_default(url, roles, scope="IN SCHEMA public"):
    for kind in ("TABLES", "SEQUENCES", "FUNCTIONS"):
        execute(url, f"ALTER DEFAULT PRIVILEGES {scope} GRANT ALL ON {kind} TO {roles}")


def tables_of(url, role, privileges="SELECT, INSERT, UPDATE, DELETE, TRUNCATE, TRIGGER"):
    query = f"""
        SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'S')
        AND has_table_privilege('{role}', oid, '{privileges}')
    """
    return {name for (name,) in rows(url, query)}


def health(url):
    with MeshStorage.open(url) as storage:
        return storage.health()


def upgrade_application(url, directory):
    (directory / "versions").mkdir()
    (directory / "env.py").write_text(ENVIRONMENT)
    (directory / "versions" / "a.py").write_text(REVISION)
    (directory / "alembic.ini").write_text("[alembic]\nscript_location = .\n")
    status, output = run("alembic", "upgrade", "head", cwd=directory, MESH_STORAGE_URL=url)
    assert status == 0, output


@pytest.mark.parametrize(
    ("scope", "roles"), [("IN SCHEMA public", "app"), ("", 'app, "100% reader" WITH GRANT OPTION'), ("", "PUBLIC")]
)
def test_first_upgrade_keeps_default_privileges_of_ordinary_roles(url, scope, roles):
    grant_by_default(url, roles, scope)
    schema.upgrade(url)
    with MeshStorage.open(as_user(url, "app")) as storage:
        storage.nodes.add(NodeFactory.build())
        assert storage.health().missing_privileges == ()


def test_first_upgrade_does_not_widen_default_privileges_of_writer(url):
    execute(url, "ALTER DEFAULT PRIVILEGES GRANT SELECT, INSERT ON TABLES TO app")
    schema.upgrade(url)
    assert tables_of(url, "app", "UPDATE, DELETE") == set()


def test_login_role_with_name_of_api_role_keeps_default_privileges(url):
    grant_by_default(url, "anonymous")
    schema.upgrade(url)
    result = health(as_user(url, "anonymous"))
    assert (result.ok, result.missing_privileges, result.advice) == (True, (), ())


@pytest.mark.usefixtures("guarded")
class TestNewObjectsAreClosed:
    def test_upgrade_closes_them_before_each_commit(self, url):
        grant_by_default(url, API, scope="")
        schema.upgrade(url)

    def test_offline_script_closes_them(self, url, programs):
        script = run_alembic(url, "upgrade", "head", "--sql")
        psql = [programs / "psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", url]
        done = subprocess.run(psql, input=script, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr

    def test_application_environment_closes_them_but_not_its_own_tables(self, url, tmp_path):
        upgrade_application(url, tmp_path)
        assert "alerts" in tables_of(url, "anon")

    def test_service_gets_the_first_application_table_despite_the_secret_key_role(self, url, tmp_path):
        schema.upgrade(url)
        schema.grants(url, service="app", apply=True)
        upgrade_application(url, tmp_path)
        assert "alerts" in tables_of(url, "app", "INSERT")

    @pytest.mark.parametrize("mode", ["savepoint", "autocommit"])
    def test_callers_connection_closes_them(self, url, mode):
        options = {"isolation_level": "AUTOCOMMIT"} if mode == "autocommit" else {}
        engine = sqlalchemy.create_engine(url.replace(":", "+psycopg:", 1), poolclass=sqlalchemy.NullPool, **options)
        with engine.begin() as connection:
            if mode == "savepoint":
                connection.begin_nested()
            config = schema.alembic_config()
            config.attributes["connection"] = connection
            command.upgrade(config, "head")

    @pytest.mark.parametrize("revision", ["0009", "0030"])
    def test_restore_of_earlier_release_closes_them(self, url, tmp_path, revision):
        path = extract_backup(ROOT / "tests" / "stored" / revision, tmp_path)
        backup.restore(url, path)
        assert "alembic_version" not in tables_of(url, "anon")
        backup.restore(url, path, overwrite=True)

    def test_repair_closes_them(self, url):
        schema.upgrade(url)
        execute(url, "DROP SEQUENCE mesh_version_seq", "DROP FUNCTION mesh_delivery_hint")
        assert schema.repair(url)


@pytest.mark.heavy
def test_later_revisions_keep_existing_grants_and_open_nothing_new(url, tmp_path):
    schema.upgrade(url, "0018")
    execute(url, "GRANT ALL ON ALL TABLES IN SCHEMA public TO anon")
    before = tables_of(url, "anon", "TRUNCATE")
    upgrade_application(url, tmp_path)
    schema.repair(url)
    backup.backup(url, tmp_path / "backup")
    backup.restore(url, tmp_path / "backup", overwrite=True)
    assert tables_of(url, "anon") == tables_of(url, "anon", "TRUNCATE") == before


@pytest.mark.heavy
def test_api_role_named_in_roles_command_gets_later_tables(url):
    grant_by_default(url, API)
    schema.upgrade(url)
    schema.grants(url, service="authenticated", reader="Web User", apply=True)
    before = [tables_of(url, role) for role in ("authenticated", "Web User")]
    schema.downgrade("0018", url)
    schema.upgrade(url)
    assert [tables_of(url, role) for role in ("authenticated", "Web User")] == before
    assert "mesh_outcomes" in before[0]
    assert (tables_of(url, "anon"), health(url).advice) == (set(), ())


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("grant", "role"),
    [
        ("ALL ON ALL TABLES IN SCHEMA public TO anon, authenticated WITH GRANT OPTION", "anon"),
        ('SELECT (node_name) ON nodes TO "Web User"', "Web User"),
        ("ALL ON mesh_version_seq TO visitors", "anon"),
        ("SELECT ON mesh_state TO PUBLIC", "anon"),
    ],
)
def test_health_names_exposing_role_and_working_remedy(url, capsys, grant, role):
    schema.upgrade(url)
    execute(url, f"GRANT {grant}")
    result = health(url)
    (advice,) = result.advice
    assert result.ok
    assert role in advice
    assert main(["--url", url, "health"]) == 0
    assert advice in capsys.readouterr().out
    execute(url, advice[advice.index("REVOKE") :])
    assert (tables_of(url, role), health(url).advice) == (set(), ())


def test_health_can_be_pickled():
    result = Health(
        connected=True, writable=True, round_trip_ms=1, revision="0034", head="0034", pool_size=1, pool_in_use=0
    )
    exposed = replace(result, exposed_to=("anon",))
    assert pickle.loads(pickle.dumps(exposed)) == exposed  # noqa: S301


def test_upgrade_closes_the_version_table_that_an_earlier_release_left_open(url, tmp_path):
    grant_by_default(url, "anon, app")
    execute(
        url, "CREATE TABLE alembic_version (version_num text PRIMARY KEY); INSERT INTO alembic_version VALUES ('a')"
    )
    upgrade_application(url, tmp_path)
    assert "alembic_version" in tables_of(url, "app") - tables_of(url, "anon")
