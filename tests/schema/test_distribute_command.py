"""Tests for the plan, steps and preflight checks of `distribute`, on plain PostgreSQL with a fake Citus."""

import logging
import re
from pathlib import Path
from typing import Any, cast

import psycopg
import pytest

from mesh_storage import MeshStorage, schema
from mesh_storage.cli import Exit, main
from mesh_storage.errors import (
    AlreadyExistsError,
    ConfigurationError,
    ConflictError,
    InvalidInputError,
    MeshStorageError,
    SchemaMismatchError,
    StorageTimeoutError,
)
from mesh_storage.models import table_names
from mesh_storage.schema import distribution
from mesh_storage.schema.distribution import COLUMNS, LOCAL
from mesh_storage.schema.migrations import runner
from tests.schema.fake_citus import Citus, Session
from tests.support.repository_calls import message
from tests.support.schema_helpers import acting_as, execute, new_role, rows

pytestmark = pytest.mark.one_server  # These tests distribute the database themselves.
LACKING_HERE = "the citus extension is not installed"
MESSAGES = """'"public"."mesh_messages"'"""
OUTCOMES = """'"public"."mesh_outcomes"'"""
DELIVERIES = """'"public"."mesh_deliveries"'"""


@pytest.fixture
def citus(monkeypatch: pytest.MonkeyPatch) -> Citus:
    made, connect = Citus(), runner.connect
    monkeypatch.setattr(runner, "connect", lambda arguments: Session(made, connect(arguments)))
    return made


def lacking(url: str) -> list[str]:
    return list(schema.distribute(url, apply=False).lacking)


def test_distribute_reports_missing_citus_extension_and_changes_nothing(
    mesh_storage_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    planned = schema.distribute(mesh_storage_url, apply=False)
    assert any(each.startswith(LACKING_HERE) for each in planned.lacking)
    assert planned.statements[0].startswith("CREATE UNIQUE INDEX CONCURRENTLY mesh_messages_to_node_id_key")
    assert [each for each in planned.statements if "create_distributed_table_concurrently" in each] == [
        f"SELECT create_distributed_table_concurrently({MESSAGES}, 'to_node', colocate_with => {DELIVERIES})",
        f"SELECT create_distributed_table_concurrently({OUTCOMES}, 'receiver', colocate_with => {DELIVERIES})",
    ]
    assert len([each for each in planned.statements if "citus_add_local_table_to_metadata" in each]) == len(LOCAL) + 1
    assert main(["distribute", "--dry-run", "--url", mesh_storage_url]) == Exit.CONFIGURATION
    said = capsys.readouterr().out
    assert all(f"  {each}\n" in said for each in distribution.CHANGES)
    assert LACKING_HERE in said
    assert planned.statements[0] in said
    assert "  -- create the worker functions" in said
    assert "mesh_worker_poll" in planned.statements[-1]
    assert "$do$" not in said
    with pytest.raises(ConfigurationError, match=LACKING_HERE):
        schema.distribute(mesh_storage_url)
    assert main(["distribute", "--url", mesh_storage_url]) == Exit.CONFIGURATION
    assert schema.distribute(mesh_storage_url, apply=False) == planned


def test_distribute_runs_all_planned_steps_and_is_idempotent(
    mesh_storage_url: str, citus: Citus, capsys: pytest.CaptureFixture[str]
) -> None:
    planned = schema.distribute(mesh_storage_url)
    assert citus.done == [*planned.statements]
    assert {table for table, method in citus.methods.items() if method == "h"} == {*COLUMNS}
    citus.nodes = []  # Missing workers no longer matter once all tables are distributed.
    assert schema.distribute(mesh_storage_url) == schema.Distribution((), (), ())
    assert main(["distribute", "--dry-run", "--url", mesh_storage_url]) == Exit.OK
    assert capsys.readouterr().out == "nothing is left to do\n"
    assert main(["distribute", "--url", mesh_storage_url]) == Exit.OK


def test_distribute_ignores_configured_timeouts_and_uses_own_lock_timeout(
    mesh_storage_url: str, citus: Citus, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESH_STORAGE_STATEMENT_TIMEOUT", "1")
    monkeypatch.setenv("MESH_STORAGE_LOCK_TIMEOUT", "1")
    schema.distribute(mesh_storage_url)
    for statement, (of_statements, of_locks, of_transactions) in citus.limits.items():
        assert (of_statements, of_transactions) == ("0", "0"), statement
        assert of_locks == ("5min" if " INDEX CONCURRENTLY " in statement else "3s"), statement


def test_distribute_skips_tables_that_are_already_distributed(mesh_storage_url: str, citus: Citus) -> None:
    citus.methods = {"mesh_messages": "h", "mesh_outcomes": "h", "mesh_state": "n"}
    made = schema.distribute(mesh_storage_url, apply=False)
    assert not made.lacking
    assert not [each for each in made.statements if "_concurrently('" in each]
    assert len([each for each in made.statements if "create_distributed_table(" in each]) == 3
    assert len([each for each in made.statements if "citus_add_local_table_to_metadata" in each]) == len(LOCAL) - 1
    assert not any('"mesh_state"' in each for each in made.statements)


def test_distribute_takes_advisory_lock_before_inspecting_database(mesh_storage_url: str, citus: Citus) -> None:
    def distribute_too() -> None:
        with pytest.raises(ConflictError, match="another process") as caught:
            schema.distribute(mesh_storage_url)
        assert caught.value.retryable
        assert schema.distribute(mesh_storage_url, apply=False).steps

    citus.before["DROP CONSTRAINT"] = distribute_too
    schema.distribute(mesh_storage_url)
    assert not citus.before
    assert "pg_try_advisory_lock" in citus.asked[0]


def test_distribute_error_names_missing_table(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, "DROP TABLE mesh_delivery_lanes")
    with pytest.raises(SchemaMismatchError, match="missing: mesh_delivery_lanes"):
        schema.distribute(mesh_storage_url, apply=False)


def test_distribute_rebuilds_invalid_index(mesh_storage_url: str) -> None:
    execute(
        mesh_storage_url,
        "CREATE INDEX mesh_messages_id_idx ON mesh_messages (id)",
        "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'mesh_messages_id_idx'::regclass",
    )
    planned = schema.distribute(mesh_storage_url, apply=False).statements
    assert planned[0] == 'DROP INDEX CONCURRENTLY "public"."mesh_messages_id_idx"'
    assert 'CREATE INDEX CONCURRENTLY mesh_messages_id_idx ON "public"."mesh_messages" (id)' in planned


@pytest.mark.usefixtures("citus")
def test_distribute_replaces_renamed_primary_key(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, 'ALTER TABLE mesh_messages RENAME CONSTRAINT mesh_messages_pkey TO "Theirs"')
    schema.distribute(mesh_storage_url)
    named = "SELECT conname FROM pg_constraint WHERE conrelid = 'mesh_messages'::regclass AND contype = 'p'"
    assert rows(mesh_storage_url, named) == [("mesh_messages_pkey",)]


# Each entry maps a user-defined object to the start of the message that reports it.
OBSTACLES = {
    "CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE mesh_deliveries ADD t int REFERENCES t": (
        "mesh_deliveries has the foreign key or trigger mesh_deliveries_t_fkey, which cannot be distributed: drop it"
    ),
    (
        'CREATE COLLATION c FROM "C"; ALTER TABLE mesh_node_state ALTER node_id TYPE varchar(64) COLLATE c; '
        "UPDATE pg_collation SET collisdeterministic = false WHERE collname = 'c'"
    ): "mesh_node_state.node_id has a nondeterministic collation, which a distribution column cannot have",
    "CREATE POLICY mesh_tenant ON mesh_messages USING (true)": "mesh_messages has the policy of isolate_tenants",
    "CREATE VIEW v AS TABLE mesh_deliveries": "rule _RETURN on view v depends on mesh_deliveries.receiver",
    "CREATE RULE r AS ON UPDATE TO mesh_delivery_lanes WHERE old.receiver = 'x' DO ALSO NOTHING": (
        "rule r on table mesh_delivery_lanes depends on mesh_delivery_lanes.receiver, whose type will change: drop it"
    ),
    "CREATE POLICY p ON mesh_deliveries USING (receiver = 'x')": "policy p on table mesh_deliveries depends on ",
    "ALTER TABLE mesh_deliveries ADD upper text GENERATED ALWAYS AS (upper(receiver)) STORED": (
        "default value for column upper of table mesh_deliveries depends on mesh_deliveries.receiver, whose type"
    ),
    "CREATE VIEW w AS SELECT id, timestamp FROM mesh_messages GROUP BY id": (
        "rule _RETURN on view w depends on the primary key of mesh_messages, which will change: drop it"
    ),
    "CREATE UNIQUE INDEX i ON mesh_messages (id) INCLUDE (to_node)": (
        "mesh_messages has the unique index or exclusion constraint i without to_node: drop it, or add to_node"
    ),
    "CREATE UNIQUE INDEX d ON mesh_deliveries (seq)": "mesh_deliveries has the unique index or exclusion constraint d ",
    "ALTER TABLE mesh_messages ADD CONSTRAINT e EXCLUDE USING btree (id WITH =)": (
        "mesh_messages has the unique index or exclusion constraint e without to_node: drop it, or add to_node"
    ),
    "CREATE POLICY p ON mesh_messages USING (from_node IN (SELECT id FROM nodes))": (
        "mesh_messages has the policy p with a subquery, which Citus does not support: drop it"
    ),
    "CREATE TABLE child () INHERITS (mesh_messages)": "child inherits from mesh_messages, which cannot be distributed",
    "ALTER TABLE mesh_messages REPLICA IDENTITY NOTHING": '"public"."mesh_messages" needs its primary key to be copied',
}


def test_distribute_lists_blocking_user_objects_before_changing_anything(mesh_storage_url: str, citus: Citus) -> None:
    assert not lacking(mesh_storage_url)
    execute(mesh_storage_url, *OBSTACLES)
    for line, beginning in zip(sorted(lacking(mesh_storage_url)), sorted(OBSTACLES.values()), strict=True):
        assert line.startswith(beginning)
    with pytest.raises(ConfigurationError, match="view v depends on"):
        schema.distribute(mesh_storage_url)
    assert not citus.done


@pytest.mark.usefixtures("citus")
def test_distribute_rejects_messages_table_without_primary_key(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, "ALTER TABLE mesh_messages DROP CONSTRAINT mesh_messages_pkey")
    with pytest.raises(ConfigurationError, match="mesh_messages has no primary key"):
        schema.distribute(mesh_storage_url)


def test_distribute_allows_compatible_views_indexes_and_policies(mesh_storage_url: str, citus: Citus) -> None:
    execute(
        mesh_storage_url,
        "CREATE VIEW v AS SELECT id FROM mesh_messages",
        "CREATE UNIQUE INDEX i ON mesh_messages (timestamp, to_node, id)",
        "CREATE POLICY p ON mesh_messages USING (from_node = 'x')",
    )
    schema.distribute(mesh_storage_url)
    assert len(citus.methods) == len({*table_names.TABLES} - {table_names.COMMITS})


@pytest.mark.usefixtures("citus")
@pytest.mark.parametrize("kind", ['character varying COLLATE "C"', 'text COLLATE "C"', "text", "character varying"])
def test_distribute_aligns_receiver_column_type_and_collation_with_to_node(mesh_storage_url: str, kind: str) -> None:
    execute(mesh_storage_url, f"ALTER TABLE mesh_messages ALTER to_node TYPE {kind}")
    schema.distribute(mesh_storage_url)
    types = rows(
        mesh_storage_url,
        "SELECT DISTINCT atttypid, attcollation FROM pg_attribute WHERE (attrelid::regclass::text, attname) "
        "IN (('mesh_messages', 'to_node'), ('mesh_deliveries', 'receiver'), ('mesh_delivery_lanes', 'receiver'))",
    )
    assert len(types) == 1
    assert not schema.distribute(mesh_storage_url, apply=False).steps


@pytest.mark.usefixtures("citus")
def test_distribute_reports_missing_ownership_and_privileges(mesh_storage_url: str) -> None:
    with new_role(mesh_storage_url, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO") as role:
        said = "; ".join(lacking(acting_as(mesh_storage_url, role)))
    assert re.search(r"\w+ owns .*mesh_messages.*: run distribute as \w+", said)
    assert "may not create an index: GRANT CREATE ON SCHEMA" in said
    assert re.search("the database owner, .*, must run: ALTER DATABASE .* SET citus.multi_shard_modify_mode", said)


@pytest.mark.usefixtures("citus")
def test_distribute_reports_row_level_security_that_hides_rows(mesh_storage_url: str) -> None:
    owned = [f"ALTER TABLE {table} OWNER TO" for table in table_names.TABLES]
    with new_role(mesh_storage_url, "GRANT CREATE ON SCHEMA public TO", *owned) as role:
        execute(mesh_storage_url, "ALTER TABLE mesh_deliveries ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        assert [each for each in lacking(acting_as(mesh_storage_url, role)) if "the database owner" not in each] == [
            "row level security hides rows of mesh_deliveries: ALTER TABLE mesh_deliveries NO FORCE ROW LEVEL SECURITY"
        ]


def test_distribute_reports_missing_citus_workers_and_server_settings(mesh_storage_url: str, citus: Citus) -> None:
    citus.nodes = [(5, False)]
    citus.parameters = {"wal_level": "replica", "output_plugin_libraries": "pgoutput"}
    assert lacking(mesh_storage_url) == [
        "Citus does not know the coordinator's address: SELECT citus_set_coordinator_host(...)",
        "there is no worker: SELECT citus_add_node(...)",
        "wal_level must be logical on the coordinator, not replica",
        "output_plugin_libraries must contain citus on the coordinator, but is 'pgoutput'",
    ]
    citus.nodes = [(0, False), (1, True)]
    citus.parameters = {"wal_level": "logical", "output_plugin_libraries": "pgoutput, citus"}
    assert not lacking(mesh_storage_url)


def test_distribute_reports_worker_login_failure_before_changing_anything(mesh_storage_url: str, citus: Citus) -> None:
    """Citus connects to the workers as the role that sent the statement."""
    with new_role(mesh_storage_url, "GRANT INSERT ON mesh_messages TO") as name:
        citus.refused = {"worker-1:5432": name}
        assert not lacking(mesh_storage_url)  # The role has no LOGIN attribute, so it is not checked.
        execute(mesh_storage_url, f"ALTER ROLE {name} LOGIN")
        with pytest.raises(ConfigurationError, match=f"the worker worker-1:5432 .* refuses the login of {name}"):
            schema.distribute(mesh_storage_url)
        execute(mesh_storage_url, f"REVOKE INSERT ON mesh_messages FROM {name}")
        assert not lacking(mesh_storage_url)
    citus.refused = {"worker-2:5432": "postgres"}
    with pytest.raises(ConfigurationError, match="the worker worker-2:5432 cannot be reached from the coordinator"):
        schema.distribute(mesh_storage_url)
    assert not citus.done


def test_distribute_runs_only_one_indexed_query_while_writes_are_blocked(mesh_storage_url: str, citus: Citus) -> None:
    """The query looks up a message by ID for each orphaned delivery, so that lookup needs an index."""
    schema.distribute(mesh_storage_url)
    (swapped,) = [number for number, each in enumerate(citus.asked) if "ADD CONSTRAINT mesh_messages_pkey" in each]
    question, following = citus.asked[swapped + 1 : swapped + 3]
    assert "SELECT EXISTS" in question
    assert following.startswith("SET lock_timeout")  # This statement belongs to the next step.
    before = citus.asked[:swapped]
    assert any(each.startswith("CREATE INDEX CONCURRENTLY mesh_messages_id_idx") for each in before)


def test_distribute_detects_concurrently_sent_message_with_different_receiver(
    mesh_storage_url: str, citus: Citus, storage: MeshStorage
) -> None:
    def send(number: int = 1) -> None:
        with storage.begin() as uow:
            uow.messages.send(message(number, "b"), receivers=["audit"])

    citus.before["DROP CONSTRAINT"] = send
    with pytest.raises(ConfigurationError, match="other than the to_node of their message: wait"):
        schema.distribute(mesh_storage_url)
    send(2)  # Sending still works as it did before the attempt.
    with storage.begin() as uow:
        assert uow.messages.purge(2**33) == 0
        claimed = uow.messages.claim("audit", limit=2)
        assert [each.message.content for each in claimed] == [message(number).content for number in (1, 2)]
        uow.messages.ack(claimed)
    schema.distribute(mesh_storage_url)
    assert {*COLUMNS} <= {*citus.methods}
    with pytest.raises(InvalidInputError, match="to_node only"):
        send(3)


def test_distribute_allows_same_message_id_for_two_receivers(
    mesh_storage_url: str, citus: Citus, storage: MeshStorage
) -> None:
    def stop() -> None:
        raise KeyboardInterrupt

    citus.before["ALTER DATABASE"] = stop
    with pytest.raises(KeyboardInterrupt):
        schema.distribute(mesh_storage_url)
    with storage.begin() as uow:
        uow.messages.send(message(1, "b"))
        uow.messages.send(message(1, "c"))
    schema.distribute(mesh_storage_url)


def test_distribute_retries_after_lock_timeout(
    mesh_storage_url: str, citus: Citus, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(distribution, "LOCK_TIMEOUT_S", 0.01)
    with psycopg.connect(mesh_storage_url) as holder:
        holder.execute("LOCK TABLE mesh_deliveries IN ACCESS SHARE MODE")
        monkeypatch.setattr(runner, "RETRY_PERIOD_S", 0.0)
        with pytest.raises(StorageTimeoutError, match=r"ALTER TABLE .*mesh_deliveries.*run distribute again to resume"):
            schema.distribute(mesh_storage_url)
        monkeypatch.setattr(runner, "RETRY_PERIOD_S", 300.0)
        with monkeypatch.context() as meanwhile, caplog.at_level(logging.INFO, "mesh_storage"):
            meanwhile.setattr(runner.time, "sleep", lambda _: holder.rollback())
            schema.distribute(mesh_storage_url)
    assert [each for each in caplog.records if getattr(each, "event", None) == "retry"]
    assert {*COLUMNS} <= {*citus.methods}


def test_distribute_error_names_failed_statement_and_cause(mesh_storage_url: str, citus: Citus) -> None:
    view = "CREATE VIEW v AS SELECT receiver FROM mesh_deliveries"
    citus.before["ALTER COLUMN"] = lambda: execute(mesh_storage_url, view)
    with pytest.raises(MeshStorageError) as caught:
        schema.distribute(mesh_storage_url)
    said = str(caught.value)
    assert said.startswith('ALTER TABLE "public"."mesh_deliveries" ALTER COLUMN receiver TYPE character varying: ')
    assert "(rule _RETURN on view v depends on column " in said  # This is the error's DETAIL field.
    assert said.endswith("Fix the cause, then run distribute again to resume")
    assert caught.value.sqlstate == "0A000"
    execute(mesh_storage_url, "DROP VIEW v")
    schema.distribute(mesh_storage_url)


def test_distribute_does_not_map_index_name_clash_to_already_exists_error(mesh_storage_url: str, citus: Citus) -> None:
    table = "CREATE TABLE mesh_messages_id_idx ()"
    citus.before["CREATE INDEX CONCURRENTLY mesh_messages_id_idx"] = lambda: execute(mesh_storage_url, table)
    with pytest.raises(MeshStorageError, match=r"^CREATE INDEX CONCURRENTLY .*already exists") as caught:
        schema.distribute(mesh_storage_url)
    assert not isinstance(caught.value, AlreadyExistsError)
    assert isinstance(caught.value.__cause__, psycopg.Error)


def test_backup_and_restore_reject_fully_or_partly_distributed_database(
    mesh_storage_url: str, storage: MeshStorage, citus: Citus, tmp_path: Path
) -> None:
    storage.backup(tmp_path / "before")
    with psycopg.connect(mesh_storage_url) as connection:
        session = cast("Any", Session(citus, connection))
        citus.methods = {"mesh_state": "n"}
        distribution.check_on_one_server(session)
        citus.methods = {"mesh_messages": "h", "mesh_node_state": "h", "mesh_state": "n"}
        with pytest.raises(ConfigurationError, match="mesh_messages, mesh_node_state: distributed by Citus"):
            distribution.check_on_one_server(session)
    citus.methods = {}
    schema.distribute(mesh_storage_url)
    citus.methods = {}
    with pytest.raises(ConfigurationError, match=r"mesh_messages: .* to finish, run: mesh-storage distribute"):
        storage.backup(tmp_path / "swapped")
    with pytest.raises(ConfigurationError, match=r"mesh_messages: .* run: mesh-storage distribute"):
        storage.restore(tmp_path / "before", overwrite=True)


def test_distribute_rejects_transaction_pooling(mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESH_STORAGE_TRANSACTION_POOLING", "true")
    with pytest.raises(ConfigurationError, match=r"transaction_pooling.*distribution"):
        schema.distribute(mesh_storage_url, apply=False)
