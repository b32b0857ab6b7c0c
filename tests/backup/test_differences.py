"""A restore reproduces its backup, or names the difference in its result."""

import json
from contextlib import closing, suppress
from secrets import token_hex

import psycopg
import pytest

from mesh_storage import ConfigurationError, InvalidInputError, Manifest, UnavailableError, backup, schema
from mesh_storage.testing import Databases
from tests.backup.helpers import change_url, describe_differences, downgrade, log_in, query, server_of, system_server
from tools.test_matrix import find

INVOICES = """
    CREATE TABLE invoices (tenant text, amount int);
    INSERT INTO invoices VALUES ('red', 1), ('blue', 2);
"""
AUDIT = """
    CREATE TABLE ddl_log (tag text);
    CREATE FUNCTION audit() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
        AS 'BEGIN INSERT INTO public.ddl_log VALUES (tg_tag); END';
    CREATE EVENT TRIGGER audit ON ddl_command_end EXECUTE FUNCTION audit();
"""
PROTECTION = """
    CREATE FUNCTION protect() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no drops''; END';
    CREATE EVENT TRIGGER protect ON sql_drop EXECUTE FUNCTION protect();
    ALTER EVENT TRIGGER protect ENABLE ALWAYS;
"""
POPULATED = "SELECT matviewname::text FROM pg_matviews WHERE ispopulated ORDER BY 1"


def test_materialized_view_is_filled_correctly_or_unpopulated_and_named(create, owner, tmp_path):
    source, target = create(), create(with_schema=False)
    query(
        source,
        f"GRANT CREATE ON SCHEMA public TO {owner}; SET ROLE {owner}; SET app.tenant = 'red'",
        INVOICES,
        "CREATE TABLE plans AS SELECT 1 AS price",
        "ALTER TABLE invoices ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        "CREATE POLICY own ON invoices USING (tenant = current_setting('app.tenant', true))",
        "CREATE FUNCTION tenant() RETURNS text RETURN current_setting('app.tenant', true)",
        "CREATE MATERIALIZED VIEW totals AS SELECT sum(amount) FROM invoices",
        "CREATE MATERIALIZED VIEW on_top AS TABLE totals",
        "CREATE MATERIALIZED VIEW of_job AS SELECT tenant()",
        "CREATE MATERIALIZED VIEW failing AS SELECT 1 / price FROM plans",
        "CREATE MATERIALIZED VIEW prices AS TABLE plans",
        "UPDATE plans SET price = 0",
    )
    backup.backup(source, tmp_path / "backup")
    for url in (target, source):
        report = describe_differences(backup.restore(url, tmp_path / "backup", overwrite_all=True))
        assert query(url, POPULATED) == [("prices",)]
        for view in ("totals", "on_top", "of_job", "failing"):
            assert f"public.{view} is not populated" in report


def test_overwrite_names_the_objects_that_keep_their_later_state(create, tmp_path):
    url = create()
    query(
        url,
        INVOICES,
        "CREATE MATERIALIZED VIEW unfilled AS TABLE invoices WITH NO DATA",
        "CREATE VIEW red AS SELECT * FROM invoices WHERE tenant = 'red'",
        "CREATE FUNCTION rate() RETURNS int LANGUAGE sql AS 'SELECT 19'",
        "CREATE PUBLICATION billing FOR TABLE invoices WITH (publish = 'insert')",
        "ALTER TABLE invoices ENABLE ROW LEVEL SECURITY; CREATE POLICY earlier ON invoices USING (true)",
    )
    backup.backup(url, tmp_path / "backup")
    query(
        url,
        "DELETE FROM invoices; REFRESH MATERIALIZED VIEW unfilled",
        "CREATE OR REPLACE VIEW red AS TABLE invoices; CREATE MATERIALIZED VIEW later AS TABLE red",
        "CREATE OR REPLACE FUNCTION rate() RETURNS int LANGUAGE sql AS 'SELECT 1'",
        "ALTER PUBLICATION billing DROP TABLE invoices; ALTER POLICY earlier ON invoices RENAME TO own",
    )
    restored = backup.restore(url, tmp_path / "backup", overwrite_all=True)
    names = ("view public.red", "function public.rate()", "public.later", "billing invoices", "invoices earlier")
    assert [name for name in names if name not in describe_differences(restored)] == []
    assert len(restored.differences) == len(names)
    assert query(url, "SELECT count(*) FROM unfilled") == [(2,)]


@pytest.mark.parametrize("revision", [None, pytest.param("0034", marks=pytest.mark.heavy)])
def test_event_triggers_do_not_fire_during_a_restore(create, tmp_path, revision):
    source, target = create(), create(with_schema=False)
    if revision:
        downgrade(server_of(source), revision)
    query(source, "CREATE MATERIALIZED VIEW names AS SELECT node_name FROM nodes", PROTECTION, AUDIT)
    backup.backup(source, tmp_path / "backup")
    for url in (target, source):
        assert "trigger" not in describe_differences(backup.restore(url, tmp_path / "backup", overwrite_all=True))
        assert query(url, "TABLE ddl_log") == []
        assert query(url, "SELECT evtenabled::text FROM pg_event_trigger ORDER BY evtname") == [("O",), ("A",)]


@pytest.mark.heavy
def test_ordinary_owner_is_told_of_event_triggers_that_it_cannot_create_or_disable(create, hosted, tmp_path):
    source = create()
    query(source, AUDIT)
    backup.backup(source, tmp_path / "backup")
    restored = backup.restore(hosted, tmp_path / "backup")
    (creation,) = [item.statement for item in restored.differences if "event trigger audit" in item.description]
    superuser = change_url(source, dbname=psycopg.conninfo.conninfo_to_dict(hosted)["dbname"])
    query(superuser, creation)
    report = describe_differences(backup.restore(hosted, tmp_path / "backup", overwrite_all=True))
    assert "the event trigger audit was active" in report
    query(superuser, PROTECTION)
    with pytest.raises(ConfigurationError, match='ALTER EVENT TRIGGER "protect" DISABLE'):
        backup.restore(hosted, tmp_path / "backup", overwrite_all=True)


def test_recovery_keeps_the_grantor_of_a_privilege(create, role, owner, tmp_path):
    source, target = create(), create(with_schema=False)
    query(source, INVOICES, f'GRANT SELECT ON invoices TO "{role}" WITH GRANT OPTION')
    query(log_in(source, role), f"GRANT SELECT ON invoices TO {owner}")
    backup.backup(source, tmp_path / "backup")
    assert backup.restore(target, tmp_path / "backup").differences == ()
    acl = "SELECT relacl::text FROM pg_class WHERE relname = 'invoices'"
    assert query(target, acl) == query(source, acl)


@pytest.mark.heavy
def test_recovery_names_a_replaced_grantor_and_the_targets_default_privileges(create, hosted, role, tmp_path):
    source = create()
    query(source, INVOICES, f'GRANT SELECT ON invoices TO "{role}" WITH GRANT OPTION')
    query(log_in(source, role), "GRANT SELECT ON invoices TO pg_monitor")
    backup.backup(source, tmp_path / "backup", tables=["invoices"])
    query(hosted, f'ALTER DEFAULT PRIVILEGES GRANT INSERT ON TABLES TO "{role}"')
    report = describe_differences(backup.restore(hosted, tmp_path / "backup"))
    assert f'granted by its owner instead of "{role}"' in report
    assert f'default privileges have opened the new tables and views to "{role}"' in report
    assert query(hosted, "SELECT has_table_privilege('pg_monitor', 'invoices', 'SELECT')") == [(True,)]


@pytest.mark.heavy
def test_ordinary_owner_hands_a_table_to_a_role_that_may_not_create_one(create, hosted, role, owner, tmp_path):
    source = create()
    query(source, INVOICES, f'ALTER TABLE invoices OWNER TO "{role}"; GRANT "{role}" TO {owner}')
    backup.backup(source, tmp_path / "backup")
    backup.restore(hosted, tmp_path / "backup")
    assert query(hosted, "SELECT tableowner::text FROM pg_tables WHERE tablename = 'invoices'") == [(role,)]
    assert query(hosted, f"SELECT has_schema_privilege('{role}', 'public', 'CREATE')") == [(False,)]


def test_recovery_has_the_schema_of_a_self_hosted_pooler(create, tmp_path):
    source, target = create(), create(with_schema=False)
    if query(source, "SELECT 1 FROM pg_roles WHERE rolname = 'supabase_admin'"):
        pytest.skip("this server imitates Supabase, which manages that schema")
    with suppress(psycopg.errors.DuplicateObject):
        query(source, "CREATE ROLE pgbouncer")
    query(source, "CREATE SCHEMA pgbouncer AUTHORIZATION pgbouncer; CREATE TABLE pgbouncer.users AS SELECT 1 AS id")
    backup.backup(source, tmp_path / "backup")
    backup.restore(target, tmp_path / "backup")
    assert query(target, "TABLE pgbouncer.users") == [(1,)]


@pytest.mark.heavy
def test_recovery_names_what_a_partial_backup_lacks(create, tmp_path):
    source, target = create(), create(with_schema=False)
    query(source, INVOICES, "CREATE FUNCTION list_invoices() RETURNS SETOF invoices LANGUAGE sql AS 'TABLE invoices'")
    backup.backup(source, tmp_path / "backup", tables=[])
    report = describe_differences(backup.restore(target, tmp_path / "backup"))
    assert "public.invoices" in report
    assert "function list_invoices() was left out" in report


@pytest.mark.heavy
def test_recovery_names_another_encoding(create, tmp_path):
    source = create()
    backup.backup(source, tmp_path / "backup")
    name = f"latin_{token_hex(4)}"
    query(source, f"CREATE DATABASE {name} TEMPLATE template0 ENCODING LATIN1 LOCALE 'C'")
    try:
        restored = backup.restore(change_url(source, dbname=name), tmp_path / "backup")
    finally:
        query(source, f"DROP DATABASE {name} WITH (FORCE)")
    assert "ENCODING = 'UTF8'" in describe_differences(restored)


@pytest.mark.heavy
def test_recovery_without_enough_lock_slots_advises_more(create, tmp_path):
    if (programs := find("15")) is None:
        pytest.skip("PostgreSQL 15 is not there")
    source = create()
    query(source, *(f"CREATE TABLE t{number} (id serial PRIMARY KEY, name text UNIQUE)" for number in range(600)))
    backup.backup(source, tmp_path / "backup", jobs=1)
    with (
        system_server(programs, "-c listen_addresses='' -c max_locks_per_transaction=10") as connect,
        closing(Databases(connect)) as databases,
        databases.fresh(with_schema=False) as target,
        pytest.raises(UnavailableError, match="Increase max_locks_per_transaction") as caught,
    ):
        backup.restore(target, tmp_path / "backup")
    assert not caught.value.retryable


def test_stored_manifest_never_has_differences(backup_copy):
    """Earlier releases reject a field that they do not know."""
    fields = json.loads((backup_copy / "manifest.json").read_text())
    assert "differences" not in fields
    (backup_copy / "manifest.json").write_text(json.dumps(fields | {"differences": [{"description": "forged"}]}))
    with pytest.raises(InvalidInputError, match="was altered"):
        Manifest.read(backup_copy)


def test_event_triggers_fire_for_the_objects_that_an_overwrite_creates(create, tmp_path):
    url = create()
    query(url, INVOICES, AUDIT)
    backup.backup(url, tmp_path / "backup")
    query(
        url,
        "DROP TABLE invoices",
        """
        CREATE FUNCTION secure() RETURNS event_trigger LANGUAGE plpgsql AS $$BEGIN EXECUTE (
            SELECT format('ALTER TABLE %s ENABLE ROW LEVEL SECURITY', object_identity)
            FROM pg_event_trigger_ddl_commands()
        ); END$$;
        CREATE EVENT TRIGGER secure ON ddl_command_end WHEN TAG IN ('CREATE TABLE') EXECUTE FUNCTION secure();
        CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''no changes''; END';
        CREATE EVENT TRIGGER refuse ON ddl_command_start EXECUTE FUNCTION refuse();
        """,
    )
    report = describe_differences(backup.restore(url, tmp_path / "backup", overwrite_all=True))
    assert query(url, "SELECT relname::text FROM pg_class WHERE relrowsecurity") == [("invoices",)]
    assert query(url, "TABLE ddl_log") == []
    assert "audit was active only while the restore created the missing objects" in report
    assert "refuse fails for the backup's table invoices, which was created without it" in report
    assert query(url, "SELECT DISTINCT evtenabled::text FROM pg_event_trigger") == [("O",)]


def test_overwrite_follows_the_bodies_of_functions_to_views_and_settings(create, tmp_path):
    url = create()
    query(
        url,
        INVOICES,
        """
        CREATE MATERIALIZED VIEW totals AS SELECT sum(amount) FROM invoices;
        CREATE FUNCTION total() RETURNS bigint LANGUAGE sql AS 'TABLE public.totals';
        CREATE MATERIALIZED VIEW early AS SELECT total();
        CREATE FUNCTION tenant() RETURNS text LANGUAGE sql AS $$SELECT current_setting('app.tenant', true)$$;
        CREATE VIEW "Own" AS SELECT tenant() || node_name FROM nodes GROUP BY node_id;
        CREATE FUNCTION read_own() RETURNS text LANGUAGE sql AS 'TABLE public."Own"';
        CREATE FUNCTION is_own(name text) RETURNS bool LANGUAGE sql AS 'SELECT name = public.READ_OWN ()';
        CREATE MATERIALIZED VIEW of_job AS SELECT * FROM invoices WHERE is_own(tenant);
        CREATE FUNCTION first_tenant() RETURNS text LANGUAGE sql AS 'SELECT min(tenant) FROM public.invoices';
        CREATE MATERIALIZED VIEW of_column AS SELECT first_tenant();
        """,
    )
    backup.backup(url, tmp_path / "backup")
    query(url, "DELETE FROM invoices; REFRESH MATERIALIZED VIEW totals")
    (difference,) = backup.restore(url, tmp_path / "backup", overwrite_all=True).differences
    assert "of_job is not populated (it reads app.tenant" in difference.description
    assert query(url, POPULATED) == [("early",), ("of_column",), ("totals",)]
    assert query(url, "TABLE early") == [(3,)]


def test_overwrite_names_the_materialized_view_of_another_owner(create, hosted, owner, tmp_path):
    schema.upgrade(hosted)
    superuser = change_url(create(with_schema=False), dbname=psycopg.conninfo.conninfo_to_dict(hosted)["dbname"])
    query(superuser, f"CREATE MATERIALIZED VIEW theirs AS SELECT 1 AS id; GRANT SELECT ON theirs TO {owner}")
    query(hosted, "CREATE MATERIALIZED VIEW on_top AS TABLE theirs")
    backup.backup(hosted, tmp_path / "backup")
    report = describe_differences(backup.restore(hosted, tmp_path / "backup", overwrite_all=True))
    assert "public.theirs keeps its old rows" in report
    assert "public.on_top is not populated (it reads public.theirs" in report
    assert query(hosted, POPULATED) == [("theirs",)]


def test_overwrite_names_the_functions_and_views_whose_options_have_changed(create, tmp_path):
    url = create()
    changes = {
        "definer": "FUNCTION definer SECURITY DEFINER",
        "configured": "FUNCTION configured SET search_path = c, b, a",
        "invoker": "VIEW invoker RESET (security_invoker)",
        "checked": "VIEW checked RESET (check_option)",
    }
    query(url, INVOICES)
    for name in ("definer", "configured", "same_function"):
        query(
            url,
            f"""
            CREATE FUNCTION {name}(since date = '2027-01-04') RETURNS TABLE (id int) STABLE STRICT PARALLEL SAFE COST 5
            ROWS 2 SET search_path = b, c, a SET app.note = 'a\\b' BEGIN ATOMIC SELECT 1; END
            """,
        )
    for name in ("invoker", "checked", "same_view"):
        query(url, f"CREATE VIEW {name} WITH (security_invoker, security_barrier) AS TABLE invoices WITH CHECK OPTION")
    backup.backup(url, tmp_path / "backup")
    query(url, *(f"ALTER {change}" for change in changes.values()))
    restored = backup.restore(url, tmp_path / "backup", overwrite_all=True)
    assert [name for name in changes if f"public.{name}" not in describe_differences(restored)] == []
    assert len(restored.differences) == len(changes)


def test_ordinary_owner_recovers_without_the_function_of_a_pooler(create, hosted, tmp_path):
    source = create()
    if query(source, "SELECT 1 FROM pg_roles WHERE rolname = 'supabase_admin'"):
        pytest.skip("this server imitates Supabase, which manages that schema")
    with suppress(psycopg.errors.DuplicateObject):
        query(source, "CREATE ROLE pgbouncer")
    query(
        source,
        "CREATE SCHEMA pgbouncer AUTHORIZATION pgbouncer; SET ROLE pgbouncer",
        "CREATE FUNCTION pgbouncer.get_auth(name text) RETURNS text SECURITY DEFINER RETURN name",
        "REVOKE ALL ON FUNCTION pgbouncer.get_auth FROM PUBLIC",
    )
    backup.backup(source, tmp_path / "backup")
    query(source, "CREATE VIEW logins AS SELECT pgbouncer.get_auth('service')")
    backup.backup(source, tmp_path / "with_view")
    with pytest.raises(ConfigurationError, match=r"get_auth.* create that object first"):
        backup.restore(hosted, tmp_path / "with_view")
    report = describe_differences(backup.restore(hosted, tmp_path / "backup"))
    assert "function get_auth(text) was left out" in report
    assert "REVOKE ALL ON FUNCTION pgbouncer.get_auth" in report
    assert query(hosted, "SELECT to_regproc('pgbouncer.get_auth')") == [(None,)]


@pytest.mark.heavy
def test_recovery_names_other_icu_rules_and_another_tablespace(create, tmp_path):
    target = create(with_schema=False)
    if not query(target, "SELECT 1 FROM pg_collation AS c WHERE collprovider = 'i' AND to_jsonb(c) ? 'collicurules'"):
        pytest.skip("this server does not support ICU rules")
    name = f"tuned_{token_hex(4)}"
    options = f"TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'und' ICU_RULES '&z < a' TABLESPACE {name}"
    query(target, "SET allow_in_place_tablespaces = on", f"CREATE TABLESPACE {name} LOCATION ''")
    try:
        query(target, f"CREATE DATABASE {name} {options}")
        schema.upgrade(change_url(target, dbname=name))
        backup.backup(change_url(target, dbname=name), tmp_path / "backup")
    finally:
        query(target, f"DROP DATABASE IF EXISTS {name} WITH (FORCE)", f"DROP TABLESPACE {name}")
    report = describe_differences(backup.restore(target, tmp_path / "backup"))
    assert "ICU_RULES = '&z < a'" in report
    assert f"TABLESPACE = '{name}'" in report


def test_overwrite_names_the_policies_that_have_changed(create, role, tmp_path):
    url = create()
    names = ("same", "condition", "roles", "widened")
    clauses = f"""AS RESTRICTIVE FOR UPDATE TO pg_monitor, "{role}" USING (tenant = 'red') WITH CHECK (amount > 0)"""
    query(url, INVOICES, *(f"CREATE POLICY {name} ON invoices {clauses}" for name in names))
    query(url, "CREATE POLICY plain ON invoices USING (tenant <> ' TO x;')")
    backup.backup(url, tmp_path / "backup")
    query(
        url,
        "ALTER POLICY condition ON invoices USING (true)",
        "ALTER POLICY roles ON invoices TO pg_monitor",
        "ALTER POLICY widened ON invoices TO PUBLIC",
    )
    restored = backup.restore(url, tmp_path / "backup", overwrite_all=True)
    assert sorted(difference.description.split()[3] for difference in restored.differences) == [*names[1:]]


def test_ordinary_owner_takes_over_a_table_with_a_serial_column(create, hosted, role, tmp_path):
    source = create()
    query(source, "CREATE TABLE devices (id serial PRIMARY KEY)", f'ALTER TABLE devices OWNER TO "{role}"')
    backup.backup(source, tmp_path / "backup")
    assert "now belong to" in describe_differences(backup.restore(hosted, tmp_path / "backup"))
    assert query(hosted, "INSERT INTO devices DEFAULT VALUES RETURNING id") == [(1,)]
