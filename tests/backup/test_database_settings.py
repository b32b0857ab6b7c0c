"""A setting of the database never stands between an operator and the data, and never goes missing silently."""

import json
import logging

import psycopg
import pytest

from mesh_storage import ConfigurationError, MeshStorage, backup, schema
from mesh_storage.cli import Exit, main
from tests.backup.helpers import alter_database, change_url, describe_differences, downgrade, log_in, query, server_of


def store_unchecked(url, *settings):
    """Give a database settings as another server would have accepted them."""
    alter_database(url, "ALTER DATABASE {} SET work_mem = '5MB'")
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(
            """
            UPDATE pg_db_role_setting SET setconfig = %s
            WHERE setrole = 0 AND setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
            """,
            [list(settings)],
        )


def test_recovery_names_each_harmless_setting_that_it_cannot_store(create, hosted, owner, tmp_path):
    source = create()
    store_unchecked(source, "log_min_duration_statement=500", "auto_explain.log_analyze=on", "stats_temp_directory=on")
    alter_database(source, f"ALTER ROLE {owner} IN DATABASE {{}} SET log_statement = 'ddl'")
    alter_database(source, "ALTER DATABASE {} CONNECTION LIMIT 30")
    backup.backup(source, tmp_path / "backup")
    restored = backup.restore(hosted, tmp_path / "backup")
    statements = [item.statement for item in restored.differences if item.description.startswith("the setting")]
    name = psycopg.conninfo.conninfo_to_dict(hosted)["dbname"]
    assert statements == [
        f"""ALTER DATABASE "{name}" SET log_min_duration_statement TO '500';""",
        f"""ALTER DATABASE "{name}" SET "auto_explain.log_analyze" TO 'on';""",
        f"""ALTER DATABASE "{name}" SET stats_temp_directory TO 'on';""",
        f"""ALTER ROLE {owner} IN DATABASE "{name}" SET log_statement TO 'ddl';""",
    ]
    assert query(hosted, "SELECT datconnlimit FROM pg_database WHERE datname = current_database()") == [(30,)]


def test_recovery_without_an_essential_setting_needs_an_option(create, hosted, role, tmp_path, capsys, caplog):
    source = create()
    alter_database(source, "ALTER DATABASE {} SET app.tenant = 'red'")
    alter_database(source, "ALTER DATABASE {} SET app.jwt_secret = 'opensesame'")
    alter_database(source, f'ALTER ROLE "{role}" IN DATABASE {{}} SET default_transaction_read_only = on')
    query(source, "CREATE MATERIALIZED VIEW tenant AS SELECT current_setting('app.tenant')")
    backup.backup(source, tmp_path / "backup")
    refusal = r"app\.tenant, app\.jwt_secret, default_transaction_read_only of .*skip_settings=True \(--skip-settings\)"
    with pytest.raises(ConfigurationError, match=refusal):
        backup.restore(hosted, tmp_path / "backup")
    assert query(hosted, "SELECT to_regclass('nodes')") == [(None,)]

    with caplog.at_level(logging.WARNING):
        assert main(["restore", str(tmp_path / "backup"), "--url", hosted, "--skip-settings"]) == Exit.OK
    output = capsys.readouterr().out
    assert """SET "app.tenant" TO 'red';""" in output
    assert "app.tenant" in caplog.text
    assert "'red'" not in caplog.text
    assert "opensesame" not in output + caplog.text
    assert query(hosted, "TABLE tenant") == [("red",)]


def test_recovery_uses_the_databases_own_text_search_configuration(create, tmp_path):
    source, target = create(), create(with_schema=False)
    query(source, "CREATE SCHEMA search; CREATE TEXT SEARCH CONFIGURATION search.names (COPY = simple)")
    alter_database(source, "ALTER DATABASE {} SET default_text_search_config = 'search.names'")
    query(
        source,
        "CREATE TABLE notes (body text CHECK (length(to_tsvector(body)) = 2))",
        "INSERT INTO notes VALUES ('the routers')",
        "CREATE MATERIALIZED VIEW words AS SELECT to_tsvector(body)::text FROM notes",
    )
    backup.backup(source, tmp_path / "backup")
    assert backup.restore(target, tmp_path / "backup").differences == ()
    assert query(target, "TABLE words") == query(source, "TABLE words")
    assert query(target, "SHOW default_text_search_config") == [("search.names",)]


@pytest.mark.heavy
def test_missing_locale_stops_neither_a_verification_nor_a_recovery_with_the_option(create, tmp_path):
    source, target = create(), create(with_schema=False)
    query(source, "CREATE MATERIALIZED VIEW days AS SELECT to_char(date '2027-01-04', 'TMDay')")
    store_unchecked(source, "lc_time=xx_XX")
    assert backup.backup(source, tmp_path / "backup", verify=True).differences == ()
    with pytest.raises(ConfigurationError, match=r"lc_time.*this server rejects it.*--skip-settings"):
        backup.restore(target, tmp_path / "backup")
    report = describe_differences(backup.restore(target, tmp_path / "backup", skip_settings=True))
    assert "public.days is not populated (its rows may depend on lc_time)" in report


@pytest.mark.heavy
def test_recovery_never_stores_a_library_that_would_refuse_all_connections(create, role, tmp_path):
    source, target = create(), create(with_schema=False)
    alter_database(source, f'ALTER ROLE "{role}" IN DATABASE {{}} SET session_preload_libraries = masking')
    backup.backup(source, tmp_path / "backup")
    with pytest.raises(ConfigurationError, match="lacks the library masking"):
        backup.restore(target, tmp_path / "backup")
    backup.restore(target, tmp_path / "backup", skip_settings=True)
    assert query(log_in(target, role), "SELECT 1") == [(1,)]


@pytest.mark.heavy
@pytest.mark.parametrize("change", ["SET default_transaction_read_only = on", "CONNECTION LIMIT 1"])
def test_stored_setting_does_not_block_the_upgrade_of_an_older_backup(create, hosted, tmp_path, change):
    source = create()
    downgrade(server_of(source), "0039")
    alter_database(source, f"ALTER DATABASE {{}} {change}")
    backup.backup(source, tmp_path / "backup")
    backup.restore(hosted, tmp_path / "backup")
    superuser = change_url(source, dbname=psycopg.conninfo.conninfo_to_dict(hosted)["dbname"])
    assert query(superuser, "TABLE mesh_revision") == [(schema.head(),)]


def test_overwrite_names_the_settings_that_it_leaves_alone(create, tmp_path, capsys):
    url = create()
    for change in (
        "SET timezone = 'Etc/GMT-9'",
        "SET work_mem = '5MB'",
        "SET datestyle = German",
        "CONNECTION LIMIT 30",
    ):
        alter_database(url, f"ALTER DATABASE {{}} {change}")
    query(url, "CREATE MATERIALIZED VIEW days AS SELECT CAST(timestamptz '2027-01-04 23:30+00' AS date)::text")
    backup.backup(url, tmp_path / "backup")
    for change in ("RESET timezone", "SET work_mem = '7MB'", "CONNECTION LIMIT -1"):
        alter_database(url, f"ALTER DATABASE {{}} {change}")
    assert main(["restore", str(tmp_path / "backup"), "--url", url, "--overwrite", "--json"]) == Exit.OK
    timezone, work_mem, limit = json.loads(capsys.readouterr().out)["differences"]
    assert work_mem == {"description": "the database keeps its own value of work_mem", "statement": None}
    assert query(url, "TABLE days") == [("05.01.2027",)]
    query(url, timezone["statement"], limit["statement"])
    assert query(url, "SHOW timezone") == [("Etc/GMT-9",)]


@pytest.mark.parametrize(
    ("path", "revision"),
    [
        ('"My mesh", public', None),
        pytest.param('public, "My mesh"', None, marks=pytest.mark.heavy),
        pytest.param('"My mesh"', "0039", marks=pytest.mark.heavy),
    ],
)
def test_recovery_creates_the_schema_on_the_databases_search_path(create, tmp_path, path, revision):
    source, target = create(with_schema=False), create(with_schema=False)
    query(source, """CREATE SCHEMA "My mesh"; COMMENT ON SCHEMA "My mesh" IS 'ours'""")
    alter_database(source, 'ALTER DATABASE {} SET search_path = "My mesh"')
    schema.upgrade(source, revision or "head")
    alter_database(source, f"ALTER DATABASE {{}} SET search_path = {path}")
    backup.backup(source, tmp_path / "backup")
    assert backup.restore(target, tmp_path / "backup").differences == ()
    assert query(target, """SELECT obj_description('"My mesh"'::regnamespace)""") == [("ours",)]
    with MeshStorage.open(target) as storage:
        assert storage.nodes.count() == 0


@pytest.mark.heavy
def test_recovery_creates_the_schema_of_the_url(create, tmp_path):
    source, target = create(with_schema=False), create(with_schema=False)
    query(source, "CREATE SCHEMA mesh")
    schema.upgrade(f"{source}&options=-csearch_path%3Dmesh")
    backup.backup(f"{source}&options=-csearch_path%3Dmesh", tmp_path / "backup")
    with pytest.raises(ConfigurationError, match="options=-csearch_path%3Dmesh"):
        backup.restore(target, tmp_path / "backup")
    assert query(target, "SELECT to_regnamespace('mesh')") == [(None,)]
    backup.restore(f"{target}&options=-csearch_path%3Dmesh", tmp_path / "backup")
    assert query(target, "TABLE mesh.nodes") == []


def test_report_omits_the_values_that_may_be_secret(create, tmp_path):
    url = create()
    store_unchecked(
        url,
        *(f"{name}=sesame" for name in ("secrets.stripe", "app.jwt", "app.auth_header", "private.note")),
        "app.broker=amqp://app:sesame@broker/",
        "app.replica=host=replica password=sesame",
        "app.stripe=sk_live_sesame4eC39HqLyjWDar",
        "app.tenant=red",
        "app.zone=America/Argentina/Buenos_Aires",
    )
    backup.backup(url, tmp_path / "backup")
    alter_database(url, "ALTER DATABASE {} RESET ALL")
    report = describe_differences(backup.restore(url, tmp_path / "backup", overwrite=True))
    assert "sesame" not in report
    assert report.count("TO <value>;") == 7
    assert """SET "app.tenant" TO 'red';""" in report


def test_recovery_computes_values_with_the_settings_of_its_own_role(create, hosted, owner, role, tmp_path):
    source = create()
    alter_database(source, "ALTER DATABASE {} SET timezone = 'Etc/GMT+5'")
    alter_database(source, f"ALTER ROLE {owner} IN DATABASE {{}} SET timezone = 'Etc/GMT-9'")
    alter_database(source, f'ALTER ROLE "{role}" IN DATABASE {{}} SET timezone = UTC')
    query(source, "CREATE MATERIALIZED VIEW hours AS SELECT extract(hour FROM timestamptz '2027-01-04 20:00+00')")
    backup.backup(source, tmp_path / "backup")
    backup.restore(hosted, tmp_path / "backup")
    assert query(hosted, "TABLE hours") == [(5,)]
    alter_database(hosted, f"ALTER ROLE {owner} IN DATABASE {{}} SET timezone = 'Etc/GMT-1'")
    backup.restore(hosted, tmp_path / "backup", overwrite_all=True)
    assert query(hosted, "TABLE hours") == [(21,)]


def test_recovery_never_stores_a_missing_role_that_would_restrict_sessions(create, owner, tmp_path):
    source, target = create(), create(with_schema=False)
    alter_database(source, f"ALTER ROLE {owner} IN DATABASE {{}} SET role = departed")
    backup.backup(source, tmp_path / "backup")
    with pytest.raises(ConfigurationError, match="the role departed does not exist"):
        backup.restore(target, tmp_path / "backup")
    assert "departed" in describe_differences(backup.restore(target, tmp_path / "backup", skip_settings=True))


def test_recovery_does_not_run_with_the_library_of_another_role(create, role, tmp_path):
    source, target = create(), create(with_schema=False)
    try:
        query(source, "LOAD 'auto_explain'")
    except psycopg.errors.UndefinedFile:
        pytest.skip("this server lacks auto_explain")
    alter_database(source, f'ALTER ROLE "{role}" IN DATABASE {{}} SET session_preload_libraries = auto_explain')
    query(source, "CREATE MATERIALIZED VIEW loaded AS SELECT name FROM pg_settings WHERE name LIKE 'auto_explain.%'")
    backup.backup(source, tmp_path / "backup")
    assert backup.restore(target, tmp_path / "backup").differences == ()
    assert query(target, "TABLE loaded") == query(source, "TABLE loaded")
