"""Tests that the queries in the upgrade notes find the damage that they describe, and omit intact data."""

import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from mesh_storage import InvalidInputError, Mesh, MeshStorage, Message, Node, schema
from mesh_storage.testing import RouteFactory
from tests.docs.conftest import DOCS, read_older_notes, run
from tests.support.schema_helpers import Connection
from tools.archives import extract_commit


def run_check(connection: Connection, heading: str) -> list[tuple[object, ...]]:
    """Run the first query under a heading of the upgrade notes."""
    return connection.execute(find_statement(heading, 1)).fetchall()


def find_statement(heading, number):
    pages = (DOCS / "upgrading.md").read_text() + read_older_notes()
    section = pages.split(f"### {heading}\n")[1]
    return section.split("```text\n")[number].partition("```")[0]


def make_message(message_id: str, to_node: str) -> Message:
    return Message(id=message_id, from_node="a", to_node=to_node, content=b"hello")


def test_forwarding_check_lists_only_dead_letters(mesh_storage: MeshStorage, raw: Connection) -> None:
    mesh_storage.messages.send_many([make_message("buried", "b"), make_message("queued", "c")])
    mesh_storage.messages.bury(mesh_storage.messages.claim("b"), "no route")
    assert run_check(raw, "Messages that were not forwarded") == [("buried", "b", "no route")]


def test_receiver_check_finds_a_message_sent_in_a_loop(mesh_storage: MeshStorage, raw: Connection) -> None:
    looped = make_message("looped", "everyone")
    mesh_storage.messages.send(looped, receivers=["b"])  # Earlier releases ignored the rest of the loop.
    mesh_storage.messages.send(make_message("complete", "everyone"), receivers=["b", "c"])
    mesh_storage.messages.send(make_message("direct", "b"))
    assert run_check(raw, "Receivers that were skipped") == [("looped", "everyone", "b")]

    for delivery in mesh_storage.messages.claim("b", limit=3):
        mesh_storage.messages.ack(delivery, result=b"done")
    assert run_check(raw, "Receivers that were skipped") == [("looped", "everyone", "b")]


def test_expiry_check_lists_only_expired_entries(mesh_storage: MeshStorage, raw: Connection) -> None:
    for key, ttl in {"expired": timedelta(hours=1), "valid": timedelta(days=1), "permanent": None}.items():
        mesh_storage.state.put(key, b"open", ttl=ttl)
        mesh_storage.runtime_config.put(key, "open", ttl=ttl)
    raw.execute("UPDATE mesh_state SET expires_at = expires_at - interval '2 hours'")
    raw.execute("UPDATE mesh_runtime_config SET expires_at = expires_at - interval '2 hours'")
    found = {row[:2] for row in run_check(raw, "Expiry times that were not saved")}
    assert found == {("state", "expired"), ("runtime_config", "expired")}


def test_schema_check_finds_a_second_deployment(mesh_storage_url: str, raw: Connection) -> None:
    assert run_check(raw, "Writes in the wrong place") == [("public",)]
    raw.execute("ALTER SCHEMA public RENAME TO renamed")
    raw.execute("CREATE SCHEMA public")
    schema.upgrade(f"{mesh_storage_url}&options=-csearch_path%3Dpublic")
    assert set(run_check(raw, "Writes in the wrong place")) == {("public",), ("renamed",)}


def test_queue_check_lists_skipped_messages_until_they_are_queued(mesh_storage, raw):
    messages = mesh_storage.messages
    messages.send(make_message("sent", "b"))
    messages.store_many([make_message("chosen", "b"), make_message("skipped", "b")])
    messages.send(messages.get("chosen"))
    assert [row[0] for row in run_check(raw, "Messages that were never queued")] == ["skipped"]
    assert messages.enqueue(since=0) == 1
    assert run_check(raw, "Messages that were never queued") == []
    assert messages.backlog("b").due == 3


def test_local_time_check_shows_the_offset_and_its_repair_removes_it(raw):
    heading = "Local times that were stored as UTC"
    berlin = ZoneInfo("Europe/Berlin")
    times = [datetime(2026, 1, 15, tzinfo=UTC), datetime(2026, 7, 15, tzinfo=UTC), datetime.now(UTC)]
    raw.execute("CREATE TABLE readings (id integer PRIMARY KEY, created_at timestamptz)")
    for key, now in enumerate(times, start=40):  # This is what an earlier release stored for a naive default.
        raw.execute("INSERT INTO readings VALUES (%s, %s)", [key, now.astimezone(berlin).replace(tzinfo=UTC)])
    ((offset,),) = run_check(raw, heading)
    assert abs(offset - berlin.utcoffset(times[-1].astimezone(berlin))) < timedelta(minutes=5)

    raw.execute(find_statement(heading, 2))
    assert [time for (time,) in raw.execute("SELECT created_at FROM readings ORDER BY id")] == times


RESEND_FOR_EACH_TENANT = """
import os, pathlib, sys

os.environ["MESH_STORAGE_URL"] = storage.url
for name in ("red", "blue"):
    tenant.set(name)
    storage.messages.send(Message(id=f"{name}/1", from_node="api", to_node="worker", content=name.encode()))
    storage.messages.ack(storage.messages.claim("worker"))
    pathlib.Path("lost.csv").write_text(f"message_id,receiver\\n{name}/1,worker\\n")
    exec(sys.argv[1], {})
for name in ("red", "blue"):
    tenant.set(name)
    print(name, [delivery.message.content for delivery in storage.messages.claim("worker")])
storage.close()
"""


@pytest.mark.heavy
def test_resent_copy_belongs_to_the_selected_tenant(tmp_path):
    # Users of these notes select their tenant with a listener, which the manual of 0.12 sets up in one program.
    extract_commit("a06e1af3", tmp_path, "docs/tenants.md")
    setup = (tmp_path / "docs/tenants.md").read_text().split("```python\n")[1].partition("```")[0]
    section = read_older_notes().split("### Messages whose work was lost\n")[1]
    resend = section.split("```python no-run\n")[1].partition("```")[0]
    command = [sys.executable, "-c", setup + RESEND_FOR_EACH_TENANT, resend]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.stdout.splitlines()[-2:] == ["red [b'red']", "blue [b'blue']"], result.stderr


@pytest.mark.parametrize(
    ("columns", "flush", "expected"),
    [({}, False, ("revoked", 1)), ({"public_key": None}, False, (None, 1)), ({}, True, ("", 0))],
    ids=["omitted", "passed", "flushed"],
)
def test_replacement_keeps_omitted_columns_unless_a_flush_deletes_the_node(storage, columns, flush, expected):
    node = storage.nodes.add(Node(name="gw-1", ip_address="::1", public_key="revoked"))
    with storage.begin() as uow:
        RouteFactory.create(uow=uow, source_node_id=node.id)
    with storage.begin() as uow:
        uow.session.delete(uow.session.get(Node, node.id))
        if flush:
            uow.session.flush()
        uow.session.add(Node(id=node.id, name="gw-1", ip_address="::2", **columns))
    assert (storage.nodes.get(node.id).public_key, storage.routes.count()) == expected


@pytest.mark.parametrize("public_key", ["", None])
def test_replacement_of_a_mesh_stores_none_as_null(storage, public_key):
    mesh = storage.meshes.add(Mesh(name="office", public_key="revoked"))
    with suppress(InvalidInputError), storage.begin() as uow:
        uow.session.delete(uow.session.get(Mesh, mesh.id))
        uow.session.add(Mesh(id=mesh.id, name="office", public_key=public_key, status=None))
    stored = storage.meshes.get(mesh.id)
    assert (stored.public_key, stored.status) == (("revoked", mesh.status) if public_key is None else ("", None))


def test_default_check_lists_the_values_that_reached_later_rows(raw):
    raw.execute("CREATE TABLE sites (id serial PRIMARY KEY, data jsonb, tags text[])")
    raw.execute("""
        INSERT INTO sites (data, tags) VALUES
            ('{"ada": 1}', '{ada}'), ('{"ada": 1, "bob": 2}', '{ada,bob}'), ('null', '{}'), ('[]', NULL), (NULL, NULL)
    """)
    query = find_statement("Rows that hold another row's data", 1)
    for column in ("data", "tags"):
        found = raw.execute(query.replace("data", column))
        assert [(item, ids) for item, ids in found if isinstance(item, str)] == [("ada", [1, 2])]


def test_duplicate_check_lists_the_work_that_was_stored_twice(raw):
    raw.execute("CREATE TABLE payments (id serial PRIMARY KEY, reference text)")
    raw.execute("INSERT INTO payments (reference) VALUES ('twice'), ('twice'), ('once')")
    assert run_check(raw, "Work that was stored twice") == [("twice", [1, 2])]


def test_parent_check_lists_only_orphans(raw):
    raw.execute("CREATE TABLE disks (id, host_id) AS VALUES (1, 1), (2, NULL)")
    assert run_check(raw, "Children that lost their parent") == [(2,)]


def test_join_key_check_lists_a_mesh_until_it_has_a_key(storage, raw):
    mesh = storage.meshes.add(Mesh(name="office", allow_join=True))
    assert run_check(raw, "Meshes that lost their join key") == [(mesh.id, "office")]
    storage.meshes.set_join_key(mesh.id, "secret")
    assert run_check(raw, "Meshes that lost their join key") == []


def test_log_check_lists_only_the_entries_that_lost_their_data(storage, raw):
    storage.consensus_log.append_many([(1, 1, b"lost"), (1, 2, b"intact"), (1, 3, {"set": "key"})])
    raw.execute("UPDATE mesh_consensus_log SET data = NULL WHERE index = 1")
    assert raw.execute(find_statement("Meshes that lost their join key", 2)).fetchall() == [(1, 1)]


RESET_OVERWRITE_AND_ROUND = """
from contextlib import suppress

from mesh_storage import AlreadyExistsError, MeshStorage, Node, Route

with MeshStorage.open() as storage:
    reset, renamed, other = storage.nodes.add_many(
        Node(name=name, ip_address=f"::{number}", port=22, public_key=name)
        for number, name in enumerate(["reset", "renamed", "other"])
    )
    storage.nodes.add(Node(name="intact", ip_address="::9"))
    storage.routes.add(Route(source_node_id=reset.id, target_node_id=other.id, latency_ms=12.3, bandwidth_mbps=0.1))
    storage.nodes.update(Node(id=reset.id, name="reset", ip_address="::8"))
    renamed.name = "other"
    with suppress(AlreadyExistsError):
        storage.nodes.put(renamed)
"""


@pytest.mark.heavy
@pytest.mark.parametrize("version", ["0.10.5", None])
def test_checks_from_0_10_5_find_each_kind_of_damage(mesh_storage_url, raw, tmp_path, version):
    if version:
        extract_commit("2f91fdc", tmp_path)
    status, said = run("python", "-c", RESET_OVERWRITE_AND_ROUND, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, said
    exact = "SELECT count(*) FROM routes WHERE route_latency = 12.3 AND route_bandwidth = 0.1"
    found = [
        [name for _, name in run_check(raw, "Columns that `update` reset")],
        [names for _, names in run_check(raw, "Nodes that `put` overwrote")],
        raw.execute(exact).fetchone(),
    ]
    assert found == ([["reset"], [["other", "renamed"]], (0,)] if version else [[], [], (1,)])
    raw.execute(find_statement("Floats with excess digits", 1))
    assert raw.execute(exact).fetchone() == (1,)


def test_unsafe_default_checks_list_only_the_affected_rows(mesh_storage: MeshStorage, raw: Connection) -> None:
    is_open, protected = mesh_storage.meshes.add_many(Mesh(name=name, allow_join=True) for name in ("open", "safe"))
    mesh_storage.meshes.set_join_key(protected.id, "correct horse")
    mesh_storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", labels={"site": "ams,role=hub", "rack": "1,2"}))
    mesh_storage.node_states.put_many({"gw-1": 1, "deleted": 2})
    found = [raw.execute(find_statement("Unsafe defaults", number)).fetchall() for number in (1, 2, 3)]
    assert found == [[(is_open.id, "open")], [("deleted",)], [("gw-1", "site", "ams,role=hub")]]
