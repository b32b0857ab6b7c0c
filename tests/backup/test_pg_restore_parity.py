"""A recovery into an empty database has the same result as plain pg_dump and pg_restore."""

import subprocess
from contextlib import ExitStack
from difflib import unified_diff
from secrets import token_hex

import psycopg
import pytest
from psycopg import sql

from mesh_storage import ConfigurationError, ConflictError, Manifest, backup
from mesh_storage._postgres.connect.libpq_env import for_programs
from tests.backup import object_kinds
from tests.backup.helpers import find_matching_tools

RESET = ("mesh_changes*", "mesh_commits", "mesh_version_seq", "mesh_deliveries_seq_seq")
"""The library's relations that a restore resets on purpose."""


def run_tool(url, name, *arguments):
    with psycopg.connect(url) as connection:
        program = find_matching_tools(connection).directory / name
    command = [program, f"--dbname={url}", *arguments]
    done = subprocess.run(command, capture_output=True, check=False, env=for_programs())
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()


def describe(url):
    """Return the lines of a database's dump, including its settings, but without its name."""
    dump = run_tool(url, "pg_dump", "--create", *(f"--exclude-table-data={pattern}" for pattern in RESET))
    name = psycopg.conninfo.conninfo_to_dict(url)["dbname"]
    return [line.replace(name, "") for line in dump.splitlines() if not line.startswith(("\\restrict", "\\unrestrict"))]


def assert_same(ours, theirs):
    assert ours == theirs, "\n".join(line[:200] for line in unified_diff(theirs, ours, n=0, lineterm=""))


def execute(url, *statements):
    with psycopg.connect(url, autocommit=True) as connection:
        for statement in statements:
            cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else None


def alter_database(url, change):
    name = sql.Identifier(psycopg.conninfo.conninfo_to_dict(url)["dbname"])
    execute(url, sql.SQL(change).format(name))


def drop_subscriptions(url):
    query = "SELECT subname FROM pg_subscription JOIN pg_database ON pg_database.oid = subdbid WHERE datname = %s"
    with psycopg.connect(url, autocommit=True) as connection:
        for (name,) in connection.execute(query, [connection.info.dbname]).fetchall():
            connection.execute(sql.SQL("DROP SUBSCRIPTION {}").format(sql.Identifier(name)))


@pytest.fixture
def role(mesh_storage_databases):
    name = f"Role {token_hex(4)}"
    with mesh_storage_databases.fresh(with_schema=False) as url:
        execute(url, f'CREATE ROLE "{name}"')
        yield name
        execute(url, f'DROP ROLE "{name}"')


@pytest.fixture
def create(mesh_storage_databases, role):  # noqa: ARG001 - the role must outlive the databases
    """Yield a function that creates a database, which is dropped before the role."""
    with ExitStack() as stack:

        def create_database(**options):
            url = stack.enter_context(mesh_storage_databases.fresh(**options))
            stack.callback(drop_subscriptions, url)
            return url

        yield create_database


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.heavy) for seed in range(1, 8))])
def test_recovery_of_every_kind_of_object_matches_pg_restore(create, role, tmp_path, seed):
    source = create()
    ours, theirs = create(with_schema=False), create(with_schema=False)
    execute(source, *object_kinds.generate(seed, role))
    run_tool(source, "pg_dump", "--format=custom", f"--file={tmp_path / 'plain'}")
    run_tool(theirs, "pg_restore", "--single-transaction", "--enable-row-security", tmp_path / "plain")
    backup.backup(source, tmp_path / "backup", verify=seed == 1)
    backup.restore(ours, tmp_path / "backup")
    assert_same(describe(ours), describe(theirs))

    backup.restore(ours, tmp_path / "backup", overwrite_all=True)
    assert_same(describe(ours), describe(theirs))


def test_recovery_has_the_settings_of_the_database_unless_the_target_has_its_own(create, role, tmp_path):
    source, target = create(), create(with_schema=False)
    for change in (
        "ALTER DATABASE {} SET timezone = 'Etc/GMT-9'",
        "ALTER DATABASE {} SET default_transaction_isolation = 'serializable'",
        "ALTER DATABASE {} SET app.motto = 'it''s; DATABASE x'",
        f"""ALTER ROLE "{role}" IN DATABASE {{}} SET search_path = 'a b', public""",
        "REVOKE TEMPORARY ON DATABASE {} FROM PUBLIC",
        "COMMENT ON DATABASE {} IS 'the DATABASE shop'",
    ):
        alter_database(source, change)
    alter_database(source, "ALTER DATABASE {} SET work_mem = '5MB'")
    execute(source, "CREATE MATERIALIZED VIEW days AS SELECT CAST(timestamptz '2027-01-04 23:30+00' AS date)::text")
    backup.backup(source, tmp_path / "backup")
    for url in (source, target):
        alter_database(url, "ALTER DATABASE {} SET work_mem = '7MB'")
    backup.restore(target, tmp_path / "backup")
    assert_same(sorted(describe(target)), sorted(describe(source)))
    assert execute(target, "TABLE days") == [("2027-01-05",)]


def test_recovery_refuses_a_setting_that_its_role_may_not_store(create, role, tmp_path):
    source, target = create(), create(with_schema=False)
    alter_database(source, "ALTER DATABASE {} SET default_transaction_isolation = 'serializable'")
    backup.backup(source, tmp_path / "backup")
    execute(target, f'GRANT CREATE ON SCHEMA public TO "{role}"')
    as_role = f"{target}&options=-crole%3D{role.replace(' ', '%5C%20')}"
    with pytest.raises(ConfigurationError, match="database here: default_transaction_isolation;"):
        backup.restore(as_role, tmp_path / "backup")


@pytest.mark.parametrize(
    ("column", "stored", "new_type", "is_lossy"),
    [
        ("numeric(10, 4)", "1.2345", "numeric(10, 0)", True),
        ("numeric(10, 4)", "1.2345", "numeric(20, 6)", False),
        ("float8", "0.123456789012", "float4", True),
        ("text", "007", "integer", True),
        ("integer", "7", "numeric(10, 2)", False),
        ("timestamp", "2027-01-04 10:00:00.5", "date", True),
        ("varchar(9)", "ab  ", "varchar(2)", True),
        ("varchar(9)", "ab", "text", False),
    ],
)
def test_restore_refuses_a_column_whose_new_type_changes_a_value(create, tmp_path, column, stored, new_type, is_lossy):
    url = create()
    execute(url, f'CREATE TABLE t (id serial, "the value" {column} NOT NULL)', f"INSERT INTO t VALUES (1, '{stored}')")
    backup.backup(url, tmp_path / "backup", jobs=1)
    execute(url, "DELETE FROM t", f'ALTER TABLE t ALTER "the value" TYPE {new_type} USING NULL')
    if is_lossy:
        with pytest.raises(ConflictError, match=r"the column the value of public\.t now has the type"):
            backup.restore(url, tmp_path / "backup", overwrite_all=True)
    else:
        backup.restore(url, tmp_path / "backup", overwrite_all=True)
        assert execute(url, f"""SELECT count(*) FROM t WHERE "the value" = '{stored}'""") == [(1,)]


def test_restore_names_a_function_that_needs_a_search_path(create, tmp_path):
    source = create()
    execute(
        source,
        "CREATE FUNCTION inner_check(integer) RETURNS boolean LANGUAGE sql RETURN true",
        "CREATE FUNCTION is_valid(integer) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN inner_check($1); END'",
        "CREATE TABLE t (id integer CHECK (is_valid(id))); INSERT INTO t VALUES (1)",
    )
    with pytest.raises(ConflictError, match=r"not restorable.*is_valid.*SET search_path.*backup\.failed"):
        backup.backup(source, tmp_path / "backup", verify=True)


def test_version_table_of_any_name_guards_the_restore(create, tmp_path):
    source, target = create(), create(with_schema=False)
    execute(source, "CREATE TABLE a (); CREATE TABLE b (); CREATE TABLE app_version AS SELECT 'one' AS version_num")
    backup.backup(source, tmp_path / "backup", tables=["a"])
    with pytest.raises(ConflictError, match=r"lacks the tables public\.b, but its public\.app_version"):
        backup.restore(target, tmp_path / "backup")
    execute(source, "UPDATE app_version SET version_num = 'two'")
    with pytest.raises(ConflictError, match="at revision two in this database"):
        backup.restore(source, tmp_path / "backup", overwrite_all=True)


def test_interrupted_verification_keeps_the_backup(create, tmp_path):
    def interrupt(progress):
        if progress.step == "load":
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        backup.backup(create(), tmp_path / "backup", verify=True, progress=interrupt)
    assert Manifest.read(tmp_path / "backup.unverified").rows


@pytest.mark.parametrize(
    ("tables", "narrowing"),
    [
        (
            "CREATE TABLE base (price numeric(9, 4)); CREATE TABLE t () INHERITS (base)",
            "ALTER TABLE base ALTER price TYPE numeric(9, 0)",
        ),
        (
            "CREATE DOMAIN money4 AS numeric(9, 4); CREATE TABLE t (price money4)",
            "DROP DOMAIN money4 CASCADE; CREATE DOMAIN money4 AS numeric(9, 0); ALTER TABLE t ADD price money4",
        ),
    ],
)
def test_restore_refuses_a_narrowed_parent_or_domain(create, tmp_path, tables, narrowing):
    url = create()
    execute(url, tables, "INSERT INTO t VALUES (1.2345)")
    backup.backup(url, tmp_path / "backup", jobs=1)
    execute(url, narrowing)
    with pytest.raises(ConflictError, match="would change values"):
        backup.restore(url, tmp_path / "backup", overwrite_all=True)


def test_restore_in_place_gives_a_recreated_function_its_owner(create, role, tmp_path):
    url = create()
    execute(url, "CREATE FUNCTION f() RETURNS integer LANGUAGE sql SECURITY DEFINER RETURN 1")
    execute(url, f'ALTER TABLE nodes OWNER TO "{role}"', f'ALTER FUNCTION f OWNER TO "{role}"')
    backup.backup(url, tmp_path / "backup", jobs=1)
    execute(url, "DROP FUNCTION f")
    backup.restore(url, tmp_path / "backup", overwrite_all=True)
    assert execute(url, "SELECT pg_get_userbyid(proowner) FROM pg_proc WHERE proname = 'f'") == [(role,)]


def test_restore_adds_the_missing_rows_of_a_providers_table_that_the_application_refers_to(create, tmp_path):
    source, target = create(), create(with_schema=False)
    if not execute(source, "SELECT FROM pg_roles WHERE rolname = 'neon_auth'"):
        execute(source, "CREATE ROLE neon_auth")
    for url in (source, target):
        execute(url, "CREATE SCHEMA auth AUTHORIZATION neon_auth; CREATE TABLE auth.users (id integer PRIMARY KEY)")
        execute(url, "CREATE TABLE auth.sessions (id integer)")
    execute(source, "INSERT INTO auth.users VALUES (1), (2); INSERT INTO auth.sessions VALUES (1)")
    execute(source, "CREATE TABLE profiles (id integer REFERENCES auth.users); INSERT INTO profiles VALUES (1)")
    execute(target, "INSERT INTO auth.users VALUES (2), (3)")
    assert "auth.sessions" not in backup.backup(source, tmp_path / "backup", verify=True).rows
    backup.restore(target, tmp_path / "backup")
    assert execute(target, "SELECT id FROM auth.users ORDER BY 1") == [(1,), (2,), (3,)]
    assert execute(target, "TABLE profiles") == [(1,)]
