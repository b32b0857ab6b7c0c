"""A recovery into an empty database has the same result as plain pg_dump and pg_restore."""

import subprocess
from difflib import unified_diff

import psycopg
import pytest

from mesh_storage import ConfigurationError, ConflictError, Manifest, backup, schema
from mesh_storage._postgres.connect.libpq_env import for_programs
from tests.backup import object_kinds
from tests.backup.helpers import (
    alter_database,
    change_url,
    describe_differences,
    drop_subscriptions,
    find_matching_tools,
    log_in,
    query,
)

RESET = ("mesh_changes*", "mesh_commits", "mesh_version_seq", "mesh_deliveries_seq_seq")
"""The library's relations that a restore resets on purpose."""


def run_tool(url, name, *arguments, may_fail=False):
    with psycopg.connect(url) as connection:
        program = find_matching_tools(connection).directory / name
    command = [program, f"--dbname={url}", *arguments]
    done = subprocess.run(command, capture_output=True, check=False, env=for_programs())
    assert done.returncode == 0 or may_fail, done.stderr.decode()
    return done.stdout.decode()


def describe(url):
    """Return the lines of a database's dump, including its settings, but without its name."""
    dump = run_tool(url, "pg_dump", "--create", *(f"--exclude-table-data={pattern}" for pattern in RESET))
    name = psycopg.conninfo.conninfo_to_dict(url)["dbname"]
    return [line.replace(name, "") for line in dump.splitlines() if not line.startswith(("\\restrict", "\\unrestrict"))]


def assert_same(ours, theirs):
    assert ours == theirs, "\n".join(line[:200] for line in unified_diff(theirs, ours, n=0, lineterm=""))


def run_pg_restore(url, path, as_role=None):
    """Replace a database with its dump. Like an operator, let pg_restore continue after the errors that it reports."""
    drop_subscriptions(url)
    maintenance = change_url(url, dbname="postgres")
    name = psycopg.conninfo.conninfo_to_dict(url)["dbname"]
    query(maintenance, f'DROP DATABASE "{name}" WITH (FORCE)')
    run_tool(log_in(maintenance, as_role) if as_role else maintenance, "pg_restore", "--create", path, may_fail=True)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.heavy) for seed in range(1, 8))])
def test_recovery_of_every_kind_of_object_matches_pg_restore(create, role, tmp_path, seed):
    source, target = create(), create(with_schema=False)
    query(source, *object_kinds.generate(seed, role, source))
    run_tool(source, "pg_dump", "--format=custom", f"--file={tmp_path / 'plain'}")
    backup.backup(source, tmp_path / "backup", verify=seed == 1)
    run_pg_restore(source, tmp_path / "plain")
    expected = describe(source)
    for options in ({}, {"overwrite_all": True}):
        (difference,) = backup.restore(target, tmp_path / "backup", **options).differences
        assert "shown is not populated" in difference.description
        assert_same(describe(target), expected)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(3))
def test_recovery_by_an_ordinary_owner_matches_pg_restore(create, role, owner, tmp_path, seed):
    source, target = create(with_schema=False), create(with_schema=False)
    for url in (source, target):
        alter_database(url, f"ALTER DATABASE {{}} OWNER TO {owner}")
    query(source, f'ALTER ROLE {owner} SUPERUSER CREATEDB CREATEROLE; GRANT "{role}" TO {owner} WITH ADMIN OPTION')
    schema.upgrade(log_in(source, owner))
    query(log_in(source, owner), *object_kinds.generate(seed, role, source, omit=object_kinds.OF_SUPERUSERS))
    query(source, f"ALTER ROLE {owner} NOSUPERUSER")
    backup.backup(source, tmp_path / "backup")
    # If pg_restore cannot store one setting, it loses all of them.
    alter_database(source, "ALTER DATABASE {} RESET log_min_duration_statement")
    run_tool(source, "pg_dump", "--format=custom", f"--file={tmp_path / 'plain'}")
    run_pg_restore(source, tmp_path / "plain", as_role=owner)
    report = describe_differences(backup.restore(log_in(target, owner), tmp_path / "backup"))
    assert_same(describe(target), describe(source))
    for omitted in ("log_min_duration_statement", "event trigger audit_", "subscription_", "schema_", "shown is not"):
        assert omitted in report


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
    query(source, "CREATE MATERIALIZED VIEW days AS SELECT CAST(timestamptz '2027-01-04 23:30+00' AS date)::text")
    backup.backup(source, tmp_path / "backup")
    for url in (source, target):
        alter_database(url, "ALTER DATABASE {} SET work_mem = '7MB'")
    backup.restore(target, tmp_path / "backup")
    assert_same(sorted(describe(target)), sorted(describe(source)))
    assert query(target, "TABLE days") == [("2027-01-05",)]


def test_recovery_refuses_a_setting_that_its_role_may_not_store(create, role, tmp_path):
    source, target = create(), create(with_schema=False)
    alter_database(source, "ALTER DATABASE {} SET default_transaction_isolation = 'serializable'")
    backup.backup(source, tmp_path / "backup")
    query(target, f'GRANT CREATE ON SCHEMA public TO "{role}"')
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
    query(url, f'CREATE TABLE t (id serial, "the value" {column} NOT NULL)', f"INSERT INTO t VALUES (1, '{stored}')")
    backup.backup(url, tmp_path / "backup", jobs=1)
    query(url, "DELETE FROM t", f'ALTER TABLE t ALTER "the value" TYPE {new_type} USING NULL')
    if is_lossy:
        with pytest.raises(ConflictError, match=r"the column the value of public\.t now has the type"):
            backup.restore(url, tmp_path / "backup", overwrite_all=True)
    else:
        backup.restore(url, tmp_path / "backup", overwrite_all=True)
        assert query(url, f"""SELECT count(*) FROM t WHERE "the value" = '{stored}'""") == [(1,)]


def test_restore_names_a_function_that_needs_a_search_path(create, tmp_path):
    source = create()
    query(
        source,
        "CREATE FUNCTION inner_check(integer) RETURNS boolean LANGUAGE sql RETURN true",
        "CREATE FUNCTION is_valid(integer) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN inner_check($1); END'",
        "CREATE TABLE t (id integer CHECK (is_valid(id))); INSERT INTO t VALUES (1)",
    )
    with pytest.raises(ConflictError, match=r"not restorable.*is_valid.*SET search_path.*backup\.failed"):
        backup.backup(source, tmp_path / "backup", verify=True)


def test_version_table_of_any_name_guards_the_restore(create, tmp_path):
    source, target = create(), create(with_schema=False)
    query(source, "CREATE TABLE a (); CREATE TABLE b (); CREATE TABLE app_version AS SELECT 'one' AS version_num")
    backup.backup(source, tmp_path / "backup", tables=["a"])
    with pytest.raises(ConflictError, match=r"lacks the tables public\.b, but its public\.app_version"):
        backup.restore(target, tmp_path / "backup")
    query(source, "UPDATE app_version SET version_num = 'two'")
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
    query(url, tables, "INSERT INTO t VALUES (1.2345)")
    backup.backup(url, tmp_path / "backup", jobs=1)
    query(url, narrowing)
    with pytest.raises(ConflictError, match="would change values"):
        backup.restore(url, tmp_path / "backup", overwrite_all=True)


def test_restore_in_place_gives_a_recreated_function_its_owner(create, role, tmp_path):
    url = create()
    query(url, "CREATE FUNCTION f() RETURNS integer LANGUAGE sql SECURITY DEFINER RETURN 1")
    query(url, f'ALTER TABLE nodes OWNER TO "{role}"', f'ALTER FUNCTION f OWNER TO "{role}"')
    backup.backup(url, tmp_path / "backup", jobs=1)
    query(url, "DROP FUNCTION f")
    backup.restore(url, tmp_path / "backup", overwrite_all=True)
    assert query(url, "SELECT pg_get_userbyid(proowner) FROM pg_proc WHERE proname = 'f'") == [(role,)]


def test_restore_adds_the_missing_rows_of_a_providers_table_that_the_application_refers_to(create, tmp_path):
    source, target = create(), create(with_schema=False)
    if not query(source, "SELECT FROM pg_roles WHERE rolname = 'neon_auth'"):
        query(source, "CREATE ROLE neon_auth")
    for url in (source, target):
        query(url, "CREATE SCHEMA auth AUTHORIZATION neon_auth; CREATE TABLE auth.users (id integer PRIMARY KEY)")
        query(url, "CREATE TABLE auth.sessions (id integer)")
    query(source, "INSERT INTO auth.users VALUES (1), (2); INSERT INTO auth.sessions VALUES (1)")
    query(source, "CREATE TABLE profiles (id integer REFERENCES auth.users); INSERT INTO profiles VALUES (1)")
    query(target, "INSERT INTO auth.users VALUES (2), (3)")
    assert "auth.sessions" not in backup.backup(source, tmp_path / "backup", verify=True).rows
    backup.restore(target, tmp_path / "backup")
    assert query(target, "SELECT id FROM auth.users ORDER BY 1") == [(1,), (2,), (3,)]
    assert query(target, "TABLE profiles") == [(1,)]
