"""Tests that the preflight check reports every blocker, with table, key and reason, before anything is changed."""

import re
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
from alembic.script import ScriptDirectory

from mesh_storage import schema
from mesh_storage.errors import ConflictError
from mesh_storage.schema.migrations import legacy_preflight
from tests.schema import legacy
from tests.support.schema_helpers import acting_as, downgrade, execute, new_role, rows, run_alembic

NODE, OTHER = legacy.ulid("node", 0), legacy.ulid("ab", 1)
REFUSED: dict[str, dict[str, object]] = {
    "mesh": {"mesh_id": "mesh-1", "mesh_name": "", "status": "active"},
    "nodes": {"node_id": "", "node_name": "", "ip_address": "", "port": 65536, "status": ""},
    "routes": {
        "route_id": "route_lower",
        "target_node_id": NODE,
        "route_latency": "NaN",
        "route_bandwidth": -0.001,
        "route_cost": -1,
        "status": "UP",
    },
    "mesh_messages": {"id": "", "from_node": "", "to_node": ""},
    "mesh_state": {"key": ""},
    "mesh_node_state": {"node_id": ""},
    "mesh_consensus_log": {"term": -1, "index": 0},
    "mesh_routing_table": {"destination": ""},
    "mesh_runtime_config": {"key": ""},
}
"""An invalid value for each column that has a check constraint."""


def accepted(table: str, number: int) -> dict[str, object]:
    """Return a row that passes all check constraints. The key columns come first."""
    return {
        "mesh": {"mesh_id": legacy.ulid("mesh", number), "mesh_name": f"{number}"},
        "nodes": {"node_id": legacy.ulid("node", number), "node_name": f"{number}", "ip_address": "x"},
        "routes": {"route_id": legacy.ulid("route", number), "source_node_id": NODE, "target_node_id": OTHER},
        "mesh_messages": {"id": f"it's {number}", "from_node": "a", "to_node": "b", "content": b"", "timestamp": 1},
        "mesh_state": {"key": f"{number}", "value": b""},
        "mesh_node_state": {"node_id": f"{number}", "state": "1"},
        "mesh_consensus_log": {"term": 1, "index": number, "entry": "1"},
        "mesh_routing_table": {"destination": f"{number}", "route": "1"},
        "mesh_runtime_config": {"key": f"{number}", "value": "1"},
    }[table]


def refused_rows() -> Iterator[tuple[str, dict[str, object], str]]:
    """Yield the table, the row and the expected report line for each row that violates one check constraint."""
    checks = [(table, column) for table, columns in REFUSED.items() for column in columns]
    for number, (table, column) in enumerate(checks, 100):
        row = accepted(table, number) | {column: REFUSED[table][column]}
        quoted = [f"{name}='{str(value).replace(chr(39), chr(39) * 2)}'" for name, value in row.items()]
        key = ", ".join(quoted[: 2 if table == "mesh_consensus_log" else 1])
        yield table, row, f"table {table}, row {key}: violates {table}_{column}_check"


def reported(url: str) -> list[str]:
    """Return the problems that block an upgrade of the database."""
    with pytest.raises(ConflictError) as caught:
        schema.upgrade(url)
    return [line.removeprefix("- ") for line in str(caught.value).splitlines()[1:]]


def test_preflight_reports_every_check_violation_and_changes_nothing(legacy_url: str) -> None:
    # The domain's own check would reject the invalid IDs.
    execute(legacy_url, "ALTER DOMAIN ulid DROP CONSTRAINT ulid_check")
    expected = []
    with psycopg.connect(legacy_url) as connection:
        for table, row, line in refused_rows():
            values = ", ".join(["%s"] * len(row))
            connection.execute(f"INSERT INTO {table} ({', '.join(row)}) VALUES ({values})".encode(), [*row.values()])
            expected.append(line)
    before = legacy.rows(legacy_url), legacy.structure(legacy_url), legacy.others(legacy_url)
    lines = [re.sub("(?<=_check), .+", "", line) for line in reported(legacy_url)]
    assert sorted(lines) == sorted(expected)
    assert (legacy.rows(legacy_url), legacy.structure(legacy_url), legacy.others(legacy_url)) == before


def test_preflight_test_data_covers_every_check_constraint() -> None:
    checks = ScriptDirectory(str(schema.script_location())).get_revision("0004").module.CHECKS
    assert {table: {*columns} for table, columns in checks.items()} == {
        table: {*columns} for table, columns in REFUSED.items()
    }


@pytest.mark.heavy
def test_preflight_truncates_long_list_of_invalid_rows(legacy_url: str) -> None:
    many = "SELECT 'bad-' || n, '', 'b', '', 1 FROM generate_series(1, 1000) AS n"
    execute(legacy_url, f"INSERT INTO mesh_messages {many}")
    said = run_alembic(legacy_url, "upgrade", "head", fails=True)
    assert said.count("- table mesh_messages, row id='bad-") == legacy_preflight.LISTED
    assert "990 more rows, 1000 in total: violates mesh_messages_from_node_check" in said
    execute(legacy_url, "UPDATE mesh_messages SET from_node = 'unknown' WHERE from_node = ''")
    schema.upgrade(legacy_url)


TIME = "the type of column {} cannot be changed because of"
ON_DELETE = "fires on DELETE, which moves stale entries; disable it for the upgrade"
NO_DELETES = """
    CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no deletes'; END $$;
    CREATE TRIGGER k BEFORE DELETE OR TRUNCATE ON mesh_consensus_log EXECUTE FUNCTION refuse()
"""
PROBLEMS: dict[str, dict[str, str | None]] = {
    "columns": {
        "ALTER TABLE mesh DROP COLUMN allow_join": "table mesh: column allow_join (boolean) is missing",
        "ALTER TABLE nodes ALTER port DROP DEFAULT, ALTER port TYPE text": (
            "table nodes: column port is of type text, not integer"
        ),
        "ALTER TABLE mesh_messages ALTER from_node TYPE text": (
            "table mesh_messages: column from_node is of type text, not character varying(64)"
        ),
        (
            "INSERT INTO mesh_messages VALUES "
            "('long', repeat('ö', 65), 'b', '', 1), ('fits', repeat('ö', 64), 'b', '', 1)"
        ): "table mesh_messages, row id='long': from_node is longer than 64 characters",
        "ALTER TABLE mesh_node_state ALTER state DROP NOT NULL": (
            "table mesh_node_state: column state is not NOT NULL"
        ),
        "INSERT INTO mesh_node_state VALUES ('n', NULL)": "table mesh_node_state, row node_id='n': state is null",
        "ALTER TABLE mesh_state ADD owner text NOT NULL DEFAULT '', ADD tenant text NOT NULL DEFAULT ''": None,
        "ALTER TABLE mesh_state ALTER tenant DROP DEFAULT": (
            "table mesh_state: column tenant is NOT NULL without a default, so no row could be inserted"
        ),
    },
    "keys": {
        "ALTER TABLE mesh_runtime_config DROP CONSTRAINT mesh_runtime_config_pkey": (
            "table mesh_runtime_config: constraint PRIMARY KEY (key) is missing"
        ),
        # Some PostgreSQL versions drop NOT NULL together with the primary key.
        "ALTER TABLE mesh_runtime_config ALTER key SET NOT NULL": None,
        "ALTER TABLE nodes DROP CONSTRAINT nodes_node_name_key": (
            "table nodes: constraint UNIQUE (node_name) is missing"
        ),
        "ALTER TABLE routes DROP CONSTRAINT routes_target_node_id_fkey": (
            "table routes: constraint FOREIGN KEY (target_node_id) REFERENCES nodes(node_id) "
            "ON UPDATE CASCADE ON DELETE CASCADE is missing"
        ),
    },
    "what depends on times": {
        "CREATE VIEW recent AS SELECT node_id FROM nodes WHERE created > '2024-01-01'": (
            f"table nodes: {TIME.format('created')} rule _RETURN on view recent"
        ),
        "CREATE INDEX late ON nodes (created) WHERE created > '2020-01-01'": (
            f"table nodes: {TIME.format('created')} index late"
        ),
        "CREATE INDEX daily ON routes (date_trunc('day', updated))": (
            f"table routes: {TIME.format('updated')} index daily"
        ),
        "ALTER TABLE mesh ADD made date GENERATED ALWAYS AS (created::date) STORED": (
            f"table mesh: {TIME.format('created')} default value for column made of table mesh"
        ),
    },
    "names of ours that are taken": {
        "CREATE TABLE mesh_consensus_log_stale (note text)": "table mesh_consensus_log_stale: it already exists",
        "CREATE INDEX mesh_consensus_log_index_key ON mesh_consensus_log (term)": (
            "table mesh_consensus_log: mesh_consensus_log_index_key already exists as "
            "INDEX ON mesh_consensus_log USING btree (term), not as "
            "UNIQUE INDEX ON mesh_consensus_log USING btree (index)"
        ),
        "CREATE INDEX nodes_region_id_node_id_idx ON nodes (region_id, node_id) WHERE port = 1": (
            "table nodes: nodes_region_id_node_id_idx already exists as INDEX ON nodes USING btree "
            "(region_id, node_id) WHERE (port = 1), not as INDEX ON nodes USING btree (region_id, node_id)"
        ),
        "CREATE SEQUENCE mesh_state_key_c_idx": (
            "table mesh_state: mesh_state_key_c_idx already exists as another kind of relation, not as "
            'INDEX ON mesh_state USING btree (key COLLATE "C")'
        ),
    },
    "tables of another kind": {
        (
            "DROP TABLE mesh_state; CREATE TABLE mesh_state (key varchar(255) PRIMARY KEY, value bytea NOT NULL, "
            "created_at timestamptz DEFAULT now(), updated_at timestamptz DEFAULT now()) PARTITION BY HASH (key)"
        ): "table mesh_state: it is partitioned, and no index can be built on it concurrently",
        (
            "CREATE TABLE whole (LIKE mesh_routing_table INCLUDING ALL) PARTITION BY HASH (destination); "
            "ALTER TABLE whole ATTACH PARTITION mesh_routing_table FOR VALUES WITH (MODULUS 1, REMAINDER 0)"
        ): "table mesh_routing_table: it is a partition of another table",
        "CREATE TABLE heir () INHERITS (mesh_node_state)": (
            "table mesh_node_state: other tables inherit from it: heir"
        ),
        (
            "ALTER TABLE mesh_messages DROP COLUMN timestamp, "
            "ADD COLUMN timestamp bigint NOT NULL GENERATED ALWAYS AS (length(content)) STORED"
        ): "table mesh_messages: a column that gets a default is generated",
    },
    "what refuses deletes": {
        NO_DELETES: f"table mesh_consensus_log: trigger k {ON_DELETE}",
        "CREATE RULE keep AS ON DELETE TO mesh_consensus_log DO INSTEAD NOTHING": (
            f"table mesh_consensus_log: rule keep {ON_DELETE}"
        ),
    },
}


@pytest.mark.parametrize("kind", PROBLEMS)
def test_preflight_reports_incompatible_legacy_table_definitions(legacy_url: str, kind: str) -> None:
    execute(legacy_url, *PROBLEMS[kind])
    before = legacy.structure(legacy_url)
    assert sorted(reported(legacy_url)) == sorted(filter(None, PROBLEMS[kind].values()))
    assert legacy.structure(legacy_url) == before


def test_preflight_reports_view_in_place_of_table(legacy_url: str) -> None:
    execute(legacy_url, "ALTER TABLE mesh_runtime_config RENAME TO config")
    execute(legacy_url, "CREATE VIEW mesh_runtime_config AS SELECT * FROM config")
    assert "table mesh_runtime_config: it is a view, not a table" in reported(legacy_url)


HARMLESS = {
    "indexes on times": """
        CREATE INDEX plain ON nodes (created);
        CREATE INDEX active ON nodes (updated) WHERE status = 'STATUS_ACTIVE'
    """,
    "a trigger for rows where none is deleted": (
        "DELETE FROM mesh_consensus_log WHERE (term, index) IN ((0, 1), (1, 3), (2, 3));"
        + NO_DELETES.replace(" OR TRUNCATE", "").replace("EXECUTE", "FOR EACH ROW EXECUTE")
    ),
    "a disabled trigger": f"{NO_DELETES}; ALTER TABLE mesh_consensus_log DISABLE TRIGGER k",
    "an event trigger that only looks on": """
        CREATE FUNCTION look() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN END $$;
        CREATE EVENT TRIGGER looks ON ddl_command_end EXECUTE FUNCTION look()
    """,
}


@pytest.mark.parametrize("what", HARMLESS)
def test_preflight_accepts_and_preserves_harmless_user_objects(legacy_url: str, what: str) -> None:
    execute(legacy_url, HARMLESS[what])
    others, indexes = legacy.others(legacy_url), legacy.names(legacy_url, "index")
    schema.upgrade(legacy_url)
    assert legacy.others(legacy_url) == others
    assert not [name for name in indexes - legacy.names(legacy_url, "index") if not name.startswith("idx_")]
    assert not legacy.exists(legacy_url, "mesh_storage_trial")


@pytest.mark.heavy
def test_upgrade_reuses_existing_indexes_and_rebuilds_invalid_index(legacy_url: str) -> None:
    execute(
        legacy_url,
        "CREATE INDEX mesh_messages_timestamp_id_idx ON mesh_messages (timestamp, id)",
        'CREATE INDEX mesh_state_key_c_idx ON mesh_state (key COLLATE "C")',
    )
    with pytest.raises(psycopg.errors.UniqueViolation):  # The stale entries have duplicate indexes.
        execute(
            legacy_url, "CREATE UNIQUE INDEX CONCURRENTLY mesh_consensus_log_index_key ON mesh_consensus_log (index)"
        )
    oids = "SELECT 'mesh_messages_timestamp_id_idx'::regclass::oid, 'mesh_state_key_c_idx'::regclass::oid"
    before = rows(legacy_url, oids)
    schema.upgrade(legacy_url)
    assert rows(legacy_url, oids) == before
    built = "SELECT indisvalid, indisunique FROM pg_index WHERE indexrelid = 'mesh_consensus_log_index_key'::regclass"
    assert rows(legacy_url, built) == [(True, True)]


def test_preflight_reports_index_name_conflict_at_later_revision(legacy_url: str) -> None:
    schema.upgrade(legacy_url, "0006")
    execute(legacy_url, "CREATE INDEX nodes_status_node_id_idx ON nodes (port)")
    (line,) = reported(legacy_url)
    assert line.startswith("table nodes: nodes_status_node_id_idx already exists")
    assert rows(legacy_url, "SELECT version_num FROM mesh_revision") == [("0006",)]


@pytest.mark.heavy
def test_upgrade_reports_invalid_row_inserted_after_preflight(legacy_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    check = legacy_preflight.check

    def then_a_row_comes(*arguments: Any, **options: Any) -> None:
        check(*arguments, **options)
        execute(legacy_url, "INSERT INTO mesh_state VALUES ('', 'late')")

    with monkeypatch.context() as meanwhile:
        meanwhile.setattr(legacy_preflight, "check", then_a_row_comes)
        with pytest.raises(ConflictError, match="table mesh_state, row key='': violates mesh_state_key_check"):
            schema.upgrade(legacy_url)
    assert rows(legacy_url, "SELECT version_num FROM mesh_revision") == [("0004",)]
    assert len(reported(legacy_url)) == 1
    execute(legacy_url, "UPDATE mesh_state SET key = 'late' WHERE key = ''")
    schema.upgrade(legacy_url)
    assert rows(legacy_url, "SELECT value FROM mesh_state WHERE key = 'late'") == [(b"late",)]


@pytest.mark.heavy
def test_preflight_blocks_only_upgrade_and_not_other_alembic_commands(legacy_url: str) -> None:
    schema.upgrade(legacy_url, "0003")
    execute(legacy_url, "INSERT INTO mesh_state VALUES ('', '')")
    run_alembic(legacy_url, "current")
    downgrade(legacy_url, "0001")
    downgrade(legacy_url, "base")
    run_alembic(legacy_url, "stamp", "0001")
    said = run_alembic(legacy_url, "upgrade", "+1", fails=True)
    assert "row key='': violates mesh_state_key_check" in said


@pytest.mark.parametrize("tags", [["CREATE TABLE"], ["ALTER TABLE", "CREATE INDEX"], ["DROP INDEX"]], ids=", ".join)
def test_preflight_reports_event_trigger_that_rejects_migration_ddl(legacy_url: str, tags: list[str]) -> None:
    before = legacy.structure(legacy_url)
    listed = ", ".join(f"'{tag}'" for tag in tags)
    execute(
        legacy_url,
        "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'frozen'; END $$",
        f"CREATE EVENT TRIGGER halt ON ddl_command_start WHEN TAG IN ({listed}) EXECUTE FUNCTION refuse()",
    )
    assert reported(legacy_url) == [f"{tag} is rejected (frozen); event triggers: halt" for tag in tags]
    execute(legacy_url, "DROP EVENT TRIGGER halt; DROP FUNCTION refuse()")
    assert legacy.structure(legacy_url) == before


def test_preflight_reports_missing_table_ownership_and_create_privilege(legacy_url: str) -> None:
    with new_role(legacy_url, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO") as role:
        assert reported(acting_as(legacy_url, role)) == [
            *(
                f"table {table}: it is owned by postgres, and {role} may not alter it"
                for table in sorted(legacy.TABLES)
            ),
            f"schema public: {role} may not create tables there (GRANT CREATE ON SCHEMA)",
        ]


def test_preflight_reports_row_level_security_that_hides_rows(legacy_url: str) -> None:
    owned = [f"ALTER TABLE {table} OWNER TO" for table in legacy.TABLES]
    with new_role(legacy_url, "GRANT CREATE ON SCHEMA public TO", *owned) as role:
        execute(legacy_url, "ALTER TABLE mesh_state ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        hidden = f"table mesh_state: its row level security hides rows from {role}"
        assert hidden in reported(acting_as(legacy_url, role))
