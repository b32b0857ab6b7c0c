"""Tests that a restore preserves user-defined objects on library tables, or fails and names those objects."""

import logging
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from alembic import command

from mesh_storage import ConflictError, MeshStorage, backup, schema
from mesh_storage._postgres.connect.target import Server
from mesh_storage.schema import deploy
from mesh_storage.testing import Databases
from tests.backup.helpers import Saved, contents, definition, downgrade, numbers, run, server_of, texts

OTHER = f"the 'other' {os.getpid()}"
"""A role name that includes the PID, because other test processes may share the server."""


@pytest.fixture
def other(server: Server) -> Iterator[Server]:
    """Yield a server with an additional role that can be granted privileges."""
    quoted = f'"{OTHER}"'
    run(server, f"DO $$ BEGIN CREATE ROLE {quoted}; EXCEPTION WHEN duplicate_object THEN NULL; END $$")
    yield server
    run(server, f"DROP OWNED BY {quoted} CASCADE", f"DROP ROLE {quoted}")


def unordered(server: Server) -> list[str]:
    """Return the schema as sorted lines, because recreating a column changes the column order."""
    return sorted(line.rstrip(",") for line in definition(server))


A_FOREIGN_KEY = """
        CREATE TABLE their_nodes (node text CONSTRAINT theirs_fk REFERENCES nodes (node_id) MATCH FULL
            ON UPDATE CASCADE ON DELETE SET NULL DEFERRABLE INITIALLY DEFERRED);
        INSERT INTO their_nodes SELECT node_id FROM nodes;
        COMMENT ON CONSTRAINT theirs_fk ON their_nodes IS 'of theirs';
"""
STAYS = {
    "rights": f"""
        ALTER TABLE mesh_node_state ENABLE ROW LEVEL SECURITY;
        ALTER TABLE mesh_state ENABLE ROW LEVEL SECURITY;
        CREATE POLICY theirs ON mesh_state TO "{OTHER}" USING (key LIKE 'theirs%');
        GRANT SELECT (mesh_id), UPDATE (mesh_name) ON mesh TO "{OTHER}";
        REVOKE UPDATE ON mesh_messages FROM CURRENT_USER
    """,
    "an owner and default privileges": f"""
        ALTER TABLE mesh_state OWNER TO "{OTHER}";
        ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO "{OTHER}";
        GRANT SELECT ON nodes TO PUBLIC;
        GRANT INSERT ON mesh_messages TO "{OTHER}" WITH GRANT OPTION
    """,
    "columns": """
        ALTER TABLE nodes ADD COLUMN theirs text NOT NULL DEFAULT 'none';
        ALTER TABLE nodes ADD COLUMN theirs_2 text GENERATED ALWAYS AS (lower(node_name)) STORED;
        ALTER TABLE nodes ADD COLUMN theirs_3 bigint GENERATED ALWAYS AS IDENTITY;
        ALTER TABLE nodes ALTER port SET DEFAULT 1, ALTER node_platform SET NOT NULL
    """,
    "indexes": """
        CREATE INDEX theirs ON mesh_messages (lower(from_node)) INCLUDE (to_node) WITH (fillfactor = 70)
            WHERE to_node <> '';
        COMMENT ON INDEX theirs IS 'it''s theirs';
        CREATE UNIQUE INDEX "Theirs 2" ON mesh_state USING btree (key DESC NULLS LAST);
        CREATE INDEX theirs_3 ON mesh_node_state USING gin (state jsonb_path_ops);
        CREATE INDEX theirs_4 ON mesh_state ((length(value)));
        ALTER INDEX theirs_4 ALTER COLUMN 1 SET STATISTICS 500
    """,
    "what indexes of ours are used for": """
        CLUSTER mesh_state USING mesh_state_key_c_idx;
        ALTER TABLE mesh_consensus_log REPLICA IDENTITY USING INDEX mesh_consensus_log_index_key
    """,
    "texts with backslashes in a database with settings of old": """
        CREATE INDEX theirs ON mesh_state ((key ~ E'\\\\d')) WHERE key <> E'\\\\';
        ALTER TABLE mesh_state ADD CONSTRAINT theirs CHECK (key <> E'\\\\x') NOT VALID;
        DO $$ BEGIN
            IF current_setting('server_version_num')::int < 190000 THEN
                EXECUTE format('ALTER DATABASE %I SET standard_conforming_strings = off', current_database());
            END IF;
            EXECUTE format('ALTER DATABASE %I SET quote_all_identifiers = on', current_database());
            EXECUTE format('ALTER DATABASE %I SET default_transaction_isolation = serializable', current_database());
        END $$
    """,
    "constraints": """
        ALTER TABLE nodes ADD CONSTRAINT theirs CHECK (port < 65536);
        ALTER TABLE nodes ADD CONSTRAINT theirs_later CHECK (port < 5) NOT VALID;
        ALTER TABLE mesh_state ADD CONSTRAINT theirs_only UNIQUE (key, created_at) DEFERRABLE INITIALLY DEFERRED;
        COMMENT ON CONSTRAINT theirs ON nodes IS 'a check'
    """,
    "storage settings, publications, statistics and comments": """
        ALTER TABLE mesh_state SET (fillfactor = 50, autovacuum_enabled = false, toast.autovacuum_enabled = false);
        ALTER TABLE mesh_state ALTER value SET STORAGE EXTERNAL, ALTER key SET STATISTICS 1000;
        ALTER TABLE mesh_state ALTER key SET (n_distinct = -0.5);
        CREATE PUBLICATION theirs FOR TABLE mesh_state, mesh_messages (id, to_node);
        ALTER TABLE mesh_state REPLICA IDENTITY FULL;
        CREATE STATISTICS theirs (dependencies) ON from_node, to_node FROM mesh_messages;
        COMMENT ON TABLE mesh_state IS 'theirs';
        COMMENT ON COLUMN mesh_state.key IS 'theirs'
    """,
    "rules, views and functions": """
        CREATE RULE theirs AS ON DELETE TO mesh_state DO ALSO NOTHING;
        CREATE RULE theirs AS ON INSERT TO mesh_node_state DO INSTEAD NOTHING;
        CREATE VIEW theirs AS SELECT mesh_id, mesh_name, count(*) FROM mesh GROUP BY mesh_id;
        CREATE MATERIALIZED VIEW theirs_2 AS SELECT * FROM mesh_messages;
        CREATE FUNCTION theirs(mesh_state) RETURNS int LANGUAGE sql RETURN 1
    """,
    "foreign keys to ours": f"""
        {A_FOREIGN_KEY}
        CREATE TABLE their_log (entry bigint CONSTRAINT theirs_fk REFERENCES mesh_consensus_log (index));
        INSERT INTO their_log SELECT index FROM mesh_consensus_log;
        CREATE TABLE their_former_nodes (node text);
        INSERT INTO their_former_nodes VALUES ('of old');
        ALTER TABLE their_former_nodes ADD CONSTRAINT theirs_fk FOREIGN KEY (node) REFERENCES nodes NOT VALID;
        CREATE SCHEMA theirs;
        CREATE TABLE theirs."Nodes" (node text REFERENCES nodes, part int) PARTITION BY LIST (part);
        CREATE TABLE theirs.one PARTITION OF theirs."Nodes" FOR VALUES IN (1);
        INSERT INTO theirs."Nodes" SELECT node_id, 1 FROM nodes
    """,
    "foreign keys of ours": """
        ALTER TABLE mesh_state ADD COLUMN theirs varchar(64) REFERENCES mesh_node_state DEFERRABLE;
        ALTER TABLE mesh ADD COLUMN theirs text REFERENCES routes ON DELETE CASCADE;
        CREATE TABLE theirs (name text PRIMARY KEY);
        INSERT INTO theirs SELECT DISTINCT status FROM nodes;
        ALTER TABLE nodes ADD CONSTRAINT theirs_fk FOREIGN KEY (status) REFERENCES theirs
    """,
    "an inheriting table": "CREATE TABLE theirs () INHERITS (mesh_state); INSERT INTO theirs VALUES ('t', '')",
}


def rows_of_theirs(server: Server) -> dict[str, list[str]]:
    names = texts(
        server, "SELECT oid::regclass::text FROM pg_class WHERE relkind = 'r' AND oid::regclass::text ~ '^their'"
    )
    return {name: texts(server, f"SELECT t::text FROM {name} AS t") for name in names}


@pytest.mark.parametrize("what", STAYS)
def test_restore_preserves_user_defined_objects_on_library_tables(other: Server, saved: Saved, what: str) -> None:
    run(other, STAYS[what])
    before, theirs = definition(other), rows_of_theirs(other)
    backup.restore(other, saved.path, overwrite=True)
    assert definition(other) == before
    assert rows_of_theirs(other) == theirs
    ours = {table: [row[: len(saved.contents[table][0])] for row in rows] for table, rows in contents(other).items()}
    assert ours == saved.contents, "but for the columns of others, which are behind ours"


def test_restore_preserves_postgres_18_constraints_and_virtual_columns(server: Server, saved: Saved) -> None:
    if int(texts(server, "SHOW server_version_num")[0]) < 180_000:
        pytest.skip("PostgreSQL 18 was the first with these constraints")
    run(
        server,
        "ALTER TABLE nodes ADD theirs text, ADD theirs_2 text GENERATED ALWAYS AS (lower(node_name)) VIRTUAL",
        "ALTER TABLE nodes ADD CONSTRAINT theirs_later NOT NULL theirs NOT VALID",
        "ALTER TABLE nodes ADD CONSTRAINT theirs_never CHECK (port < 5) NOT ENFORCED",
        "CREATE TABLE theirs (name text PRIMARY KEY)",
        "ALTER TABLE nodes ADD CONSTRAINT theirs_fk FOREIGN KEY (node_name) REFERENCES theirs NOT ENFORCED",
    )
    before = definition(server)
    backup.restore(server, saved.path, overwrite=True)
    assert (definition(server), numbers(server)) == (before, saved.manifest.rows)


def test_restore_into_empty_tables_preserves_grants_without_overwrite(
    saved: Saved, mesh_storage_databases: Databases
) -> None:
    with mesh_storage_databases.fresh() as url, MeshStorage.open(url) as storage:
        deployed = server_of(url)
        run(
            deployed,
            "GRANT SELECT (mesh_id), UPDATE (mesh_name) ON mesh TO PUBLIC",
            "ALTER TABLE mesh_state ENABLE ROW LEVEL SECURITY",
        )
        before = definition(deployed)
        assert storage.restore(saved.path).revision == schema.head()
        assert (definition(deployed), contents(deployed)) == (before, saved.contents)
        assert storage.health().ok


def test_restore_preserves_user_triggers_without_firing_them(server: Server, saved: Saved) -> None:
    run(
        server,
        "CREATE TABLE fired (what text)",
        "CREATE FUNCTION theirs() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN INSERT INTO fired VALUES (TG_NAME || TG_OP); RETURN NULL; END $$",
        *(
            f"CREATE TRIGGER {name} {when} ON mesh_state {each} EXECUTE FUNCTION theirs()"
            for name, when, each in [
                ("plain", "BEFORE INSERT OR DELETE", "FOR EACH ROW"),
                ('"Always"', "AFTER INSERT", "FOR EACH ROW"),
                ("replica", "AFTER INSERT", "FOR EACH STATEMENT"),
                ("disabled", "AFTER INSERT", "FOR EACH STATEMENT"),
                ("emptied", "BEFORE TRUNCATE", "FOR EACH STATEMENT"),
            ]
        ),
        "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON mesh_state DEFERRABLE INITIALLY DEFERRED"
        " FOR EACH ROW EXECUTE FUNCTION theirs()",
        'ALTER TABLE mesh_state ENABLE ALWAYS TRIGGER "Always", ENABLE REPLICA TRIGGER replica,'
        " DISABLE TRIGGER disabled",
    )
    before = definition(server)
    backup.restore(server, saved.path, overwrite=True)
    assert definition(server) == before
    assert texts(server, "SELECT what FROM fired") == []
    assert contents(server) == saved.contents
    run(server, "INSERT INTO mesh_state VALUES ('k', '')")
    assert texts(server, "SELECT what FROM fired") == ["plainINSERT"]


def test_restore_warns_about_columns_missing_from_backup(
    server: Server, saved: Saved, caplog: pytest.LogCaptureFixture
) -> None:
    run(server, 'ALTER TABLE mesh_state ADD COLUMN "Their column" int DEFAULT 7')
    with caplog.at_level(logging.WARNING, "mesh_storage"):
        backup.restore(server, saved.path, overwrite=True)
    assert "mesh_state.Their column" in caplog.text
    assert set(texts(server, 'SELECT "Their column" FROM mesh_state')) == {7}


def test_restore_recovers_data_in_user_defined_columns(server: Server, tmp_path: Path) -> None:
    run(
        server,
        "ALTER TABLE mesh_state ADD COLUMN \"in (), order\" bigserial UNIQUE, ADD COLUMN theirs int[] DEFAULT '{1,2}'",
    )
    before = contents(server)
    backup.backup(server, tmp_path / "backup")
    run(server, "UPDATE mesh_state SET theirs = NULL", 'ALTER SEQUENCE "mesh_state_in (), order_seq" RESTART 1')
    backup.restore(server, tmp_path / "backup", overwrite=True)
    assert contents(server) == before
    # The sequence continues after the highest restored value.
    run(server, "INSERT INTO mesh_state (key, value) VALUES ('new', '')")


def test_restore_creates_rules_and_triggers(server: Server, bare: Server, tmp_path: Path) -> None:
    run(
        server,
        "ALTER TABLE mesh_state ENABLE ROW LEVEL SECURITY",
        "CREATE POLICY theirs ON mesh_state USING (true)",
        "CREATE RULE their_rule AS ON DELETE TO mesh_state DO ALSO NOTHING",
        "CREATE TRIGGER their_trigger BEFORE UPDATE ON mesh_state"
        " FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
        "COMMENT ON RULE their_rule ON mesh_state IS 'Follows its rule'",
        "COMMENT ON TRIGGER their_trigger ON mesh_state IS 'Follows its trigger'",
    )
    backup.backup(server, tmp_path / "backup")
    backup.restore(bare, tmp_path / "backup")
    assert (definition(bare), contents(bare)) == (definition(server), contents(server))


def test_restore_keeps_comment_on_foreign_key(server: Server, bare: Server, tmp_path: Path) -> None:
    run(
        server,
        "ALTER TABLE nodes ADD parent text CONSTRAINT parent_exists REFERENCES nodes",
        "COMMENT ON CONSTRAINT parent_exists ON nodes IS 'Added after the rows'",
    )
    backup.backup(server, tmp_path / "backup")
    backup.restore(bare, tmp_path / "backup")
    assert definition(bare) == definition(server)


@pytest.mark.parametrize("lost", ["nodes CASCADE", "mesh_messages, mesh_state, routes, mesh_consensus_log_stale"])
def test_restore_recreates_dropped_tables_and_preserves_remaining_table_definitions(
    server: Server, saved: Saved, lost: str
) -> None:
    run(
        server,
        "GRANT SELECT (mesh_id), UPDATE (mesh_name) ON mesh TO PUBLIC",
        "ALTER TABLE mesh_node_state SET (fillfactor = 50), ALTER state SET STORAGE EXTERNAL",
    )
    before = definition(server)
    run(server, f"DROP TABLE {lost}")
    with pytest.raises(ConflictError, match="overwrite"):
        backup.restore(server, saved.path)
    backup.restore(server, saved.path, overwrite=True)
    assert (definition(server), contents(server)) == (before, saved.contents)


@pytest.mark.heavy
@pytest.mark.parametrize("revision", ["0001", "0005", "0008"])
def test_restore_across_schema_revisions_preserves_user_defined_objects(
    other: Server, bare: Server, tmp_path: Path, revision: str
) -> None:
    head = backup.backup(other, tmp_path / "new")
    downgrade(other, revision)
    assert backup.backup(other, tmp_path / "old").revision == revision
    deploy.upgrade_server(other)
    upgraded = contents(other)
    backup.restore(bare, tmp_path / "old")
    assert contents(bare) == upgraded
    assert unordered(bare) == unordered(other)
    added = "ALTER TABLE nodes ADD COLUMN theirs text NOT NULL DEFAULT 'none'"
    run(other, STAYS["rights"], STAYS["indexes"], A_FOREIGN_KEY, added)
    before = unordered(other)
    backup.restore(other, tmp_path / "old", overwrite=True)
    assert unordered(other) == before
    assert contents(other) | {"nodes": upgraded["nodes"]} == upgraded
    downgrade(other, revision)
    backup.restore(other, tmp_path / "new", overwrite=True)
    assert unordered(other) == before
    assert numbers(other) == head.rows


LOST = {
    "trigger theirs": "CREATE TRIGGER theirs BEFORE UPDATE ON mesh_deliveries FOR EACH ROW"
    " EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    "rule theirs": "CREATE RULE theirs AS ON DELETE TO mesh_deliveries DO ALSO NOTHING",
    "index theirs": "CREATE INDEX theirs ON mesh_deliveries (receiver, message_id)",
    "constraint theirs": "ALTER TABLE mesh_deliveries ADD CONSTRAINT theirs CHECK (receiver <> 'x')",
    "column theirs": "ALTER TABLE mesh_deliveries ADD COLUMN theirs text",
    "fillfactor=42": "ALTER TABLE mesh_deliveries SET (fillfactor = 42)",
    "the comment": "COMMENT ON TABLE mesh_deliveries IS 'theirs'",
    "row-level security": "ALTER TABLE mesh_deliveries ENABLE ROW LEVEL SECURITY",
}


@pytest.mark.heavy
def test_restore_of_older_backup_lists_user_objects_it_would_drop(
    server: Server, mesh_storage_databases: Databases, tmp_path: Path
) -> None:
    with mesh_storage_databases.fresh() as url:
        older = server_of(url)
        downgrade(older, "0009")  # This revision has no delivery tables.
        backup.backup(older, tmp_path / "old")
    run(server, *LOST.values())
    before = definition(server)
    with pytest.raises(ConflictError, match="would lose these user-defined objects") as refused:
        backup.restore(server, tmp_path / "old", overwrite=True)
    assert [what for what in LOST if what not in str(refused.value)] == []
    assert definition(server) == before


@pytest.mark.heavy
@pytest.mark.parametrize("former", ["backup", "database", "both"])
def test_restore_supports_former_version_table_name(server: Server, bare: Server, tmp_path: Path, former: str) -> None:
    rename, back = (
        f"ALTER TABLE {old} RENAME TO {new}; ALTER TABLE {new} RENAME CONSTRAINT {old}_pkc TO {new}_pkc"
        for old, new in [("mesh_alembic_version", "alembic_version"), ("alembic_version", "mesh_alembic_version")]
    )
    configuration = schema.alembic_config(server.connect)
    command.downgrade(configuration, "0009")  # This is the last revision that uses the former table name.
    run(server, "GRANT SELECT ON alembic_version TO PUBLIC")
    deploy.upgrade_server(server)
    before, rows = definition(server), contents(server)
    command.downgrade(configuration, "0009")
    if former == "database":
        run(server, back)
    backup.backup(server, tmp_path / "backup", verify=former == "backup")
    if former == "backup":
        run(server, back)
    elif former == "database":
        run(server, rename)
    backup.restore(server, tmp_path / "backup", overwrite=True)
    assert (definition(server), contents(server)) == (before, rows)
    backup.restore(bare, tmp_path / "backup")
    assert contents(bare) == rows


@pytest.mark.heavy
@pytest.mark.parametrize("adopted", [True, False])
def test_restore_succeeds_after_downgrade_to_base(server: Server, saved: Saved, *, adopted: bool) -> None:
    if not adopted:
        run(server, "CREATE DOMAIN ulid AS text")  # With this domain, a downgrade keeps the legacy Go service's tables.
    before = definition(server)
    downgrade(server, "base")
    if not adopted:
        run(server, "DROP TABLE mesh_alembic_version")
        with pytest.raises(ConflictError, match="overwrite"):
            backup.restore(server, saved.path)
    backup.restore(server, saved.path, overwrite=not adopted)
    assert (definition(server), contents(server)) == (before, saved.contents)


def test_function_that_only_another_function_calls_is_restored(server, bare, tmp_path):
    helper = "CREATE FUNCTION first_number() RETURNS int LANGUAGE sql AS 'SELECT 1'"
    run(
        server,
        helper,
        "CREATE FUNCTION next_number() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN first_number(); END'",
        "CREATE TABLE numbered (number int DEFAULT next_number())",
    )
    backup.backup(server, tmp_path / "backup", tables=["numbered"])
    backup.restore(bare, tmp_path / "backup")
    assert texts(bare, "INSERT INTO numbered DEFAULT VALUES RETURNING number") == [1]
