"""Distributes databases of plain PostgreSQL, with a stand-in for Citus: what is said before, done, and refused."""

from __future__ import annotations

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
from mesh_storage.schema.migrations import lock_timeouts, runner
from tests.schema.fake_citus import Citus, Session
from tests.support.repository_calls import message
from tests.support.schema_helpers import acting_as, execute, new_role, rows

pytestmark = pytest.mark.one_server  # They distribute it themselves.
LACKING_HERE = "the extension citus is not there"
MESSAGES = """'"public"."mesh_messages"'"""
DELIVERIES = """'"public"."mesh_deliveries"'"""


@pytest.fixture
def citus(monkeypatch: pytest.MonkeyPatch) -> Citus:
    made, connect = Citus(), runner.connect
    monkeypatch.setattr(runner, "connect", lambda arguments: Session(made, connect(arguments)))
    return made


def lacking(url: str) -> list[str]:
    return list(schema.distribute(url, apply=False).lacking)


def test_a_plain_server_lacks_citus_and_is_not_changed(
    mesh_storage_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    planned = schema.distribute(mesh_storage_url, apply=False)
    assert any(each.startswith(LACKING_HERE) for each in planned.lacking)
    assert planned.statements[0].startswith("CREATE UNIQUE INDEX CONCURRENTLY mesh_messages_to_node_id_key")
    assert [each for each in planned.statements if "create_distributed_table_concurrently" in each] == [
        f"SELECT create_distributed_table_concurrently({MESSAGES}, 'to_node', colocate_with => {DELIVERIES})"
    ]
    assert len([each for each in planned.statements if "citus_add_local_table_to_metadata" in each]) == len(LOCAL)
    assert main(["distribute", "--dry-run", "--url", mesh_storage_url]) == Exit.CONFIGURATION
    said = capsys.readouterr().out
    assert all(f"  {each}\n" in said for each in distribution.CHANGES)
    assert LACKING_HERE in said
    assert planned.statements[0] in said
    with pytest.raises(ConfigurationError, match=LACKING_HERE):
        schema.distribute(mesh_storage_url)
    assert main(["distribute", "--url", mesh_storage_url]) == Exit.CONFIGURATION
    assert schema.distribute(mesh_storage_url, apply=False) == planned


def test_all_is_done_and_nothing_is_left(
    mesh_storage_url: str, citus: Citus, capsys: pytest.CaptureFixture[str]
) -> None:
    planned = schema.distribute(mesh_storage_url)
    assert citus.done == [*planned.statements]
    assert {table for table, method in citus.methods.items() if method == "h"} == {*COLUMNS}
    citus.nodes = []  # which stands against nothing any more
    assert schema.distribute(mesh_storage_url) == schema.Distribution((), (), ())
    assert main(["distribute", "--dry-run", "--url", mesh_storage_url]) == Exit.OK
    assert capsys.readouterr().out == "nothing is left to do\n"
    assert main(["distribute", "--url", mesh_storage_url]) == Exit.OK


def test_no_limit_of_a_service_ends_it_and_whoever_it_holds_up_waits_for_3_s(
    mesh_storage_url: str, citus: Citus, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESH_STORAGE_STATEMENT_TIMEOUT", "1")
    monkeypatch.setenv("MESH_STORAGE_LOCK_TIMEOUT", "1")
    schema.distribute(mesh_storage_url)
    for statement, (of_statements, of_locks, of_transactions) in citus.limits.items():
        assert (of_statements, of_transactions) == ("0", "0"), statement
        assert of_locks == ("5min" if " INDEX CONCURRENTLY " in statement else "3s"), statement


def test_it_goes_on_where_it_was(mesh_storage_url: str, citus: Citus) -> None:
    citus.methods = {"mesh_messages": "h", "mesh_state": "n"}
    made = schema.distribute(mesh_storage_url, apply=False)
    assert not made.lacking
    assert not [each for each in made.statements if "_concurrently('" in each]
    assert len([each for each in made.statements if "create_distributed_table(" in each]) == 3
    assert len([each for each in made.statements if "citus_add_local_table_to_metadata" in each]) == len(LOCAL) - 1
    assert not any('"mesh_state"' in each for each in made.statements)


def test_it_is_locked_before_it_is_examined(mesh_storage_url: str, citus: Citus) -> None:
    def distribute_too() -> None:
        with pytest.raises(ConflictError, match="another process") as caught:
            schema.distribute(mesh_storage_url)
        assert caught.value.retryable
        assert schema.distribute(mesh_storage_url, apply=False).steps

    citus.before["DROP CONSTRAINT"] = distribute_too
    schema.distribute(mesh_storage_url)
    assert not citus.before
    assert "pg_try_advisory_lock" in citus.asked[0]


def test_a_table_that_is_gone_is_named(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, "DROP TABLE mesh_delivery_lanes")
    with pytest.raises(SchemaMismatchError, match="missing: mesh_delivery_lanes"):
        schema.distribute(mesh_storage_url, apply=False)


def test_an_index_that_was_left_invalid_is_made_anew(mesh_storage_url: str) -> None:
    execute(
        mesh_storage_url,
        "CREATE INDEX mesh_messages_id_idx ON mesh_messages (id)",
        "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'mesh_messages_id_idx'::regclass",
    )
    planned = schema.distribute(mesh_storage_url, apply=False).statements
    assert planned[0] == 'DROP INDEX CONCURRENTLY "public"."mesh_messages_id_idx"'
    assert 'CREATE INDEX CONCURRENTLY mesh_messages_id_idx ON "public"."mesh_messages" (id)' in planned


@pytest.mark.usefixtures("citus")
def test_a_primary_key_of_another_name_is_swapped_as_well(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, 'ALTER TABLE mesh_messages RENAME CONSTRAINT mesh_messages_pkey TO "Theirs"')
    schema.distribute(mesh_storage_url)
    named = "SELECT conname FROM pg_constraint WHERE conrelid = 'mesh_messages'::regclass AND contype = 'p'"
    assert rows(mesh_storage_url, named) == [("mesh_messages_pkey",)]


# What others may have added, and how the line begins that names it.
OBSTACLES = {
    "CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE mesh_deliveries ADD t int REFERENCES t": (
        "mesh_deliveries has the foreign key or trigger mesh_deliveries_t_fkey, which cannot be distributed: drop it"
    ),
    (
        'CREATE COLLATION c FROM "C"; ALTER TABLE mesh_node_state ALTER node_id TYPE varchar(64) COLLATE c; '
        "UPDATE pg_collation SET collisdeterministic = false WHERE collname = 'c'"
    ): "mesh_node_state.node_id has a nondeterministic collation, by which nothing can be distributed: change it",
    "CREATE VIEW v AS TABLE mesh_deliveries": "rule _RETURN on view v depends on mesh_deliveries.receiver",
    "CREATE RULE r AS ON UPDATE TO mesh_delivery_lanes WHERE old.receiver = 'x' DO ALSO NOTHING": (
        "rule r on table mesh_delivery_lanes depends on mesh_delivery_lanes.receiver, whose type changes: drop it"
    ),
    "CREATE POLICY p ON mesh_deliveries USING (receiver = 'x')": "policy p on table mesh_deliveries depends on ",
    "ALTER TABLE mesh_deliveries ADD upper text GENERATED ALWAYS AS (upper(receiver)) STORED": (
        "default value for column upper of table mesh_deliveries depends on mesh_deliveries.receiver, whose type"
    ),
    "CREATE VIEW w AS SELECT id, timestamp FROM mesh_messages GROUP BY id": (
        "rule _RETURN on view w depends on the primary key of mesh_messages, which changes: drop it"
    ),
    "CREATE UNIQUE INDEX i ON mesh_messages (id) INCLUDE (to_node)": (
        "mesh_messages has the unique index or exclusion constraint i without to_node: drop it, or add to_node"
    ),
    "CREATE UNIQUE INDEX d ON mesh_deliveries (seq)": "mesh_deliveries has the unique index or exclusion constraint d ",
    "ALTER TABLE mesh_messages ADD CONSTRAINT e EXCLUDE USING btree (id WITH =)": (
        "mesh_messages has the unique index or exclusion constraint e without to_node: drop it, or add to_node"
    ),
    "CREATE POLICY p ON mesh_messages USING (from_node IN (SELECT id FROM nodes))": (
        "mesh_messages has the policy p with a subquery, which Citus does not take: drop it"
    ),
    "CREATE TABLE child () INHERITS (mesh_messages)": "child inherits from mesh_messages, which cannot be distributed",
    "ALTER TABLE mesh_messages REPLICA IDENTITY NOTHING": '"public"."mesh_messages" needs its primary key to be copied',
}


def test_what_others_have_added_is_named_before_anything_is_changed(mesh_storage_url: str, citus: Citus) -> None:
    assert not lacking(mesh_storage_url)
    execute(mesh_storage_url, *OBSTACLES)
    for line, beginning in zip(sorted(lacking(mesh_storage_url)), sorted(OBSTACLES.values()), strict=True):
        assert line.startswith(beginning)
    with pytest.raises(ConfigurationError, match="view v depends on"):
        schema.distribute(mesh_storage_url)
    assert not citus.done


@pytest.mark.usefixtures("citus")
def test_messages_without_their_primary_key_are_not_distributed(mesh_storage_url: str) -> None:
    execute(mesh_storage_url, "ALTER TABLE mesh_messages DROP CONSTRAINT mesh_messages_pkey")
    with pytest.raises(ConfigurationError, match="mesh_messages has no primary key"):
        schema.distribute(mesh_storage_url)


def test_what_goes_with_the_tables_is_in_the_way_of_nothing(mesh_storage_url: str, citus: Citus) -> None:
    execute(
        mesh_storage_url,
        "CREATE VIEW v AS SELECT id FROM mesh_messages",
        "CREATE UNIQUE INDEX i ON mesh_messages (timestamp, to_node, id)",
        "CREATE POLICY p ON mesh_messages USING (from_node = 'x')",
    )
    schema.distribute(mesh_storage_url)
    assert len(citus.methods) == len(table_names.TABLES)


@pytest.mark.usefixtures("citus")
@pytest.mark.parametrize("kind", ['character varying COLLATE "C"', 'text COLLATE "C"', "text", "character varying"])
def test_the_receivers_get_the_type_and_collation_of_the_to_node(mesh_storage_url: str, kind: str) -> None:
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
def test_who_may_not_do_it_is_told_who_may(mesh_storage_url: str) -> None:
    with new_role(mesh_storage_url, "GRANT SELECT ON ALL TABLES IN SCHEMA public TO") as role:
        said = "; ".join(lacking(acting_as(mesh_storage_url, role)))
    assert re.search(r"\w+ owns .*mesh_messages.*: run it as \w+", said)
    assert "may not create an index: GRANT CREATE ON SCHEMA" in said
    assert re.search("who owns the database, must run: ALTER DATABASE .* SET citus.multi_shard_modify_mode", said)


@pytest.mark.usefixtures("citus")
def test_rows_that_are_hidden_are_not_taken_for_none(mesh_storage_url: str) -> None:
    owned = [f"ALTER TABLE {table} OWNER TO" for table in table_names.TABLES]
    with new_role(mesh_storage_url, "GRANT CREATE ON SCHEMA public TO", *owned) as role:
        execute(mesh_storage_url, "ALTER TABLE mesh_deliveries ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        assert [each for each in lacking(acting_as(mesh_storage_url, role)) if "owns the database" not in each] == [
            "row level security hides rows of mesh_deliveries: ALTER TABLE mesh_deliveries NO FORCE ROW LEVEL SECURITY"
        ]


def test_what_the_servers_lack_is_named(mesh_storage_url: str, citus: Citus) -> None:
    citus.nodes = [(5, False)]
    citus.parameters = {"wal_level": "replica", "output_plugin_libraries": "pgoutput"}
    assert lacking(mesh_storage_url) == [
        "Citus does not know the coordinator's address: SELECT citus_set_coordinator_host(...)",
        "there is no worker: SELECT citus_add_node(...)",
        "wal_level must be logical on the coordinator, not replica",
        "output_plugin_libraries must contain citus on the coordinator, not 'pgoutput' alone",
    ]
    citus.nodes = [(0, False), (1, True)]
    citus.parameters = {"wal_level": "logical", "output_plugin_libraries": "pgoutput, citus"}
    assert not lacking(mesh_storage_url)


def test_a_worker_that_refuses_a_role_is_named_before_anything_is_changed(mesh_storage_url: str, citus: Citus) -> None:
    """Citus logs in to the workers as whoever sent the statement."""
    with new_role(mesh_storage_url, "GRANT INSERT ON mesh_messages TO") as name:
        citus.refused = {"worker-1:5432": name}
        assert not lacking(mesh_storage_url)  # it cannot log in anywhere
        execute(mesh_storage_url, f"ALTER ROLE {name} LOGIN")
        with pytest.raises(ConfigurationError, match=f"the worker worker-1:5432 .* refuses the login of {name}"):
            schema.distribute(mesh_storage_url)
        execute(mesh_storage_url, f"REVOKE INSERT ON mesh_messages FROM {name}")
        assert not lacking(mesh_storage_url)
    citus.refused = {"worker-2:5432": "postgres"}
    with pytest.raises(ConfigurationError, match="the worker worker-2:5432 cannot be reached from the coordinator"):
        schema.distribute(mesh_storage_url)
    assert not citus.done


def test_one_question_that_an_index_answers_is_asked_while_nobody_can_write(
    mesh_storage_url: str, citus: Citus
) -> None:
    """Whatever it costs to find a message by its id, each delivery that has lost its message costs it."""
    schema.distribute(mesh_storage_url)
    (swapped,) = [number for number, each in enumerate(citus.asked) if "ADD CONSTRAINT mesh_messages_pkey" in each]
    question, following = citus.asked[swapped + 1 : swapped + 3]
    assert "SELECT EXISTS" in question
    assert following.startswith("SET lock_timeout")  # of the next step
    before = citus.asked[:swapped]
    assert any(each.startswith("CREATE INDEX CONCURRENTLY mesh_messages_id_idx") for each in before)


def test_a_message_to_others_that_comes_meanwhile_is_found(
    mesh_storage_url: str, citus: Citus, storage: MeshStorage
) -> None:
    def send(number: int = 1) -> None:
        with storage.begin() as uow:
            uow.messages.send(message(number, "b"), receivers=["audit"])

    citus.before["DROP CONSTRAINT"] = send
    with pytest.raises(ConfigurationError, match="to others than the to_node of their message: let"):
        schema.distribute(mesh_storage_url)
    send(2)  # as before
    with storage.begin() as uow:
        assert uow.messages.purge(2**40) == 0
        claimed = uow.messages.claim("audit", limit=2)
        assert [each.message.content for each in claimed] == [message(number).content for number in (1, 2)]
        uow.messages.ack(claimed)
    schema.distribute(mesh_storage_url)
    assert {*COLUMNS} <= {*citus.methods}
    with pytest.raises(InvalidInputError, match="to_node only"):
        send(3)


def test_one_id_for_two_receivers_is_no_obstacle(mesh_storage_url: str, citus: Citus, storage: MeshStorage) -> None:
    def stop() -> None:
        raise KeyboardInterrupt

    citus.before["ALTER DATABASE"] = stop
    with pytest.raises(KeyboardInterrupt):
        schema.distribute(mesh_storage_url)
    with storage.begin() as uow:
        uow.messages.send(message(1, "b"))
        uow.messages.send(message(1, "c"))
    schema.distribute(mesh_storage_url)


def test_a_lock_that_is_not_free_is_tried_again(
    mesh_storage_url: str, citus: Citus, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(distribution, "LOCK_TIMEOUT_S", 0.01)
    with psycopg.connect(mesh_storage_url) as holder:
        holder.execute("LOCK TABLE mesh_deliveries IN ACCESS SHARE MODE")
        monkeypatch.setattr(lock_timeouts, "RETRY_PERIOD_S", 0.0)
        with pytest.raises(StorageTimeoutError, match=r"ALTER TABLE .*mesh_deliveries.*which does what is left"):
            schema.distribute(mesh_storage_url)
        monkeypatch.setattr(lock_timeouts, "RETRY_PERIOD_S", 300.0)
        with monkeypatch.context() as meanwhile, caplog.at_level(logging.INFO, "mesh_storage"):
            meanwhile.setattr(runner.time, "sleep", lambda _: holder.rollback())
            schema.distribute(mesh_storage_url)
    assert [each for each in caplog.records if getattr(each, "event", None) == "retry"]
    assert {*COLUMNS} <= {*citus.methods}


def test_a_step_that_fails_all_the_same_says_which_and_why(mesh_storage_url: str, citus: Citus) -> None:
    view = "CREATE VIEW v AS SELECT receiver FROM mesh_deliveries"
    citus.before["ALTER COLUMN"] = lambda: execute(mesh_storage_url, view)
    with pytest.raises(MeshStorageError) as caught:
        schema.distribute(mesh_storage_url)
    said = str(caught.value)
    assert said.startswith('ALTER TABLE "public"."mesh_deliveries" ALTER COLUMN receiver TYPE character varying: ')
    assert "(rule _RETURN on view v depends on column " in said  # its DETAIL
    assert said.endswith("Remove the cause, and distribute it again, which does what is left")
    assert caught.value.sqlstate == "0A000"
    execute(mesh_storage_url, "DROP VIEW v")
    schema.distribute(mesh_storage_url)


def test_the_name_of_an_index_that_is_taken_is_no_aggregate_that_exists(mesh_storage_url: str, citus: Citus) -> None:
    table = "CREATE TABLE mesh_messages_id_idx ()"
    citus.before["CREATE INDEX CONCURRENTLY mesh_messages_id_idx"] = lambda: execute(mesh_storage_url, table)
    with pytest.raises(MeshStorageError, match=r"^CREATE INDEX CONCURRENTLY .*already exists") as caught:
        schema.distribute(mesh_storage_url)
    assert not isinstance(caught.value, AlreadyExistsError)
    assert isinstance(caught.value.__cause__, psycopg.Error)


def test_backups_and_restores_refuse_what_is_distributed_or_about_to_be(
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
    with pytest.raises(ConfigurationError, match=r"mesh_messages: .* run: mesh-storage distribute, which does what is"):
        storage.backup(tmp_path / "swapped")
    with pytest.raises(ConfigurationError, match=r"mesh_messages: .* run: mesh-storage distribute"):
        storage.restore(tmp_path / "before", overwrite=True)


def test_a_session_of_its_own_is_needed(mesh_storage_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESH_STORAGE_TRANSACTION_POOLING", "true")
    with pytest.raises(ConfigurationError, match=r"transaction_pooling.*distribution"):
        schema.distribute(mesh_storage_url, apply=False)
