"""Tests that the queries in the upgrade notes find the damage that they describe, and omit intact data."""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, mapped_column

from mesh_storage import ConfigurationError, InvalidInputError, LogEntry, Mesh, MeshStorage, Message, Node, schema
from mesh_storage.testing import RouteFactory
from tests.docs.conftest import DOCS, run
from tests.support.schema_helpers import Connection
from tools.archives import RELEASES, extract_commit


def run_check(connection: Connection, heading: str) -> list[tuple[object, ...]]:
    """Run the first query under a heading of the upgrade notes."""
    return connection.execute(find_statement(heading, 1)).fetchall()


def find_statement(heading, number):
    pages = "".join((DOCS / name).read_text() for name in ("upgrading.md", "upgrading-older.md", "errors.md"))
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
    schema.upgrade(mesh_storage_url)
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


def test_local_time_check_shows_the_offset_and_its_repair_removes_it(mesh_storage, raw):
    heading = "Local times that were stored as UTC"
    berlin = ZoneInfo("Europe/Berlin")
    times = [datetime(2026, 1, 15, tzinfo=UTC), datetime(2026, 7, 15, tzinfo=UTC), datetime.now(UTC)]

    class Base(DeclarativeBase):
        pass

    class Reading(Base):
        __tablename__ = "readings"
        id = mapped_column(sa.Integer, primary_key=True)
        created_at = mapped_column(
            sa.DateTime(timezone=True), default=lambda: now.astimezone(berlin).replace(tzinfo=None)
        )

    with mesh_storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
        for key, now in enumerate(times, start=40):  # noqa: B007 (the default reads the time)
            uow.repository(Reading).add(Reading(id=key))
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
    setup = (DOCS / "tenants.md").read_text().split("```python\n")[1].partition("```")[0]
    section = (DOCS / "upgrading.md").read_text().split("### Messages whose work was lost\n")[1]
    resend = section.split("```python no-run\n")[1].partition("```")[0]
    command = [sys.executable, "-c", setup + RESEND_FOR_EACH_TENANT, resend]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.stdout.splitlines()[-2:] == ["red [b'red']", "blue [b'blue']"], result.stderr


def with_tracking(program, version):
    """Give a program the arguments with which this release writes the edits of a unit of work."""
    return f"tracking = { ({'track_changes': True} if version else {}) }\n{program}"


SHARE_A_DEFAULT = """
import sys

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB
from sqlalchemy.orm import DeclarativeBase, mapped_column

from mesh_storage import MeshStorage

class Base(DeclarativeBase):
    pass

class Site(Base):
    __tablename__ = "sites"
    id = mapped_column(sa.Integer, primary_key=True)
    data = mapped_column(JSONB, default={})
    tags = mapped_column(ARRAY(sa.Text), default=[])

with MeshStorage.open() as storage:
    with storage.begin() as uow:
        Base.metadata.create_all(uow.session.connection())
    for name in ("ada", "bob", "eve"):
        with storage.begin(**tracking) as uow:
            site = uow.repository(Site).add(Site())
            site.data[name] = {"ada": 1, "bob": 2, "eve": 3}[name]
            site.tags.append(name)
"""


@pytest.mark.heavy
@pytest.mark.parametrize(("version", "expected"), [("0.10.0", [("ada", [1, 2, 3]), ("bob", [2, 3])]), (None, [])])
def test_default_check_lists_the_values_that_reached_later_rows(mesh_storage_url, raw, tmp_path, version, expected):
    if version:
        extract_commit(RELEASES[version][0], tmp_path)  # The program imports the package in its directory.
    program = with_tracking(SHARE_A_DEFAULT, version)
    assert run("python", "-c", program, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url) == (0, "")
    query = find_statement("Rows that hold another row's data", 1)
    raw.execute("INSERT INTO sites (data) VALUES ('null'), ('[]'), (NULL)")
    for column in ("data", "tags"):
        found = raw.execute(query.replace("data", column))
        assert sorted((item, ids) for item, ids in found if isinstance(item, str)) == expected


COMMIT_A_PART_AND_RETRY_A_PUT = """
import asyncio
import logging

from sqlalchemy.orm import selectinload

from mesh_storage import Mesh, Node, SerializationError
from mesh_storage.aio import AsyncMeshStorage

class Members:
    def __init__(self, mesh):
        self.mesh = mesh

    def __repr__(self):
        return repr(self.mesh.nodes)

async def rename(storage, key, *options):
    async with storage.begin() as uow:
        await uow.state.put("renamed", b"")
        mesh = await uow.session.get(Mesh, key, options=options)
        mesh.name = "lab"
        logging.warning("renamed the mesh of %r", Members(mesh))

async def synchronize(storage, conflicts):
    inventory = [Node(name="gw-1", ip_address="10.0.0.1", public_key=None)]

    async def write(uow):
        await uow.nodes.put_many(inventory)
        if conflicts:
            raise conflicts.pop()

    await storage.run(write)

async def show(storage):
    mesh, node = await storage.meshes.first(), await storage.nodes.first()
    print("stored:", await storage.state.count(), mesh.name, repr(node.public_key))

async def main():
    async with AsyncMeshStorage.open() as storage:
        key = (await storage.meshes.add(Mesh(name="office"))).id
        await storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1", public_key="revoked"))
        try:
            await rename(storage, key)
        except Exception:
            logging.exception("the request failed")
        await synchronize(storage, [SerializationError("conflict", retryable=True)])
        await show(storage)

        await rename(storage, key, selectinload(Mesh.nodes))
        await synchronize(storage, [])
        await show(storage)

asyncio.run(main())
"""


@pytest.mark.heavy
@pytest.mark.parametrize(("version", "damage"), [("0.10.1", "1 office 'revoked'"), (None, "0 office None")])
def test_log_search_finds_a_partial_commit_and_a_new_sync_clears_the_key(mesh_storage_url, tmp_path, version, damage):
    if version:
        extract_commit(RELEASES[version][0], tmp_path)
    status, said = run("python", "-c", COMMIT_A_PART_AND_RETRY_A_PUT, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, said
    stored = [line.removeprefix("stored: ") for line in said.splitlines() if line.startswith("stored: ")]
    assert stored == [damage, "1 lab ''" if version else "1 lab None"]
    assert "MissingGreenlet" in said
    assert ("PendingRollbackError" in said) == bool(version)


def test_links_of_earlier_releases_still_lead_to_the_older_notes():
    headings = re.findall(r"^##+ (.*)", (DOCS / "upgrading-older.md").read_text(), re.MULTILINE)
    links = re.findall(r'<a id="(.*)"></a>\[(.*)\]\(upgrading-older.md#\1\)', (DOCS / "upgrading.md").read_text())
    assert [title for _, title in links] == headings != []


COPY_REPLACE_AND_CLOSE = """
from mesh_storage import Mesh, MeshStorage, Node

with MeshStorage.open("memory:") as source, MeshStorage.open() as storage:
    office = source.meshes.add(Mesh(name="office", allow_join=True))
    source.meshes.set_join_key(office.id, "secret")
    storage.meshes.put(source.meshes.get(office.id), by=[Mesh.name])
    with storage.begin() as uow:
        old = uow.session.get(Node, uow.nodes.get_by_name("gw-1").id)
        uow.session.delete(old)
        uow.session.add(Node(id=old.id, name="gw-1", ip_address="::1", public_key="new"))
    with storage.begin() as uow, uow.savepoint(), uow.session as session:
        session.add(Node(name="gw-2", ip_address="::2", public_key="added"))
        session.flush()
"""


@pytest.mark.heavy
def test_steps_from_0_10_2_repair_a_join_key_a_replaced_row_and_a_savepoint(storage, mesh_storage_url, raw, tmp_path):
    def run_program(directory):
        status, said = run("python", "-c", COPY_REPLACE_AND_CLOSE, cwd=directory, MESH_STORAGE_URL=mesh_storage_url)
        assert status == 0, said
        return [node.public_key for node in storage.nodes.list(order_by="name")]

    storage.nodes.add(Node(name="gw-1", ip_address="::1", public_key="revoked"))
    (previous := tmp_path / "previous").mkdir()
    extract_commit(RELEASES["0.10.2"][0], previous)
    assert run_program(previous) == ["revoked"]

    ((mesh_id, _),) = run_check(raw, "Meshes that lost their join key")
    with pytest.raises(ConfigurationError):
        storage.meshes.admits(mesh_id, "a guess")
    storage.meshes.set_join_key(mesh_id, "secret")
    assert not storage.meshes.admits(mesh_id, "a guess")
    assert run_check(raw, "Meshes that lost their join key") == []
    assert run_program(tmp_path) == ["new", "added"]


COPY_A_LOG = """
from mesh_storage import LogEntry, MeshStorage

with MeshStorage.open("memory:") as source, MeshStorage.open() as storage:
    source.consensus_log.append_many([(1, 1, b"binary"), (1, 2, {"set": "key"})])
    storage.repository(LogEntry).add_many(source.repository(LogEntry).list())
"""


@pytest.mark.heavy
def test_steps_from_0_10_2_repair_a_copied_log_entry(storage, mesh_storage_url, raw, tmp_path):
    extract_commit(RELEASES["0.10.2"][0], tmp_path)
    status, said = run("python", "-c", COPY_A_LOG, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, said
    (key,) = raw.execute(find_statement("Meshes that lost their join key", 2)).fetchall()
    assert key == (1, 1)

    with MeshStorage.open("memory:") as source, storage.begin() as uow:
        source.consensus_log.append(1, 1, b"binary")
        uow.repository(LogEntry).delete(key)
        uow.repository(LogEntry).add(source.repository(LogEntry).get(key))
    assert [storage.consensus_log.get(index).entry for index in (1, 2)] == [b"binary", {"set": "key"}]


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


PAY_TWICE = """
import time
from contextlib import suppress

from sqlalchemy import event, text
from sqlalchemy.orm import sessionmaker

from mesh_storage import MeshStorage, UnavailableError

def pay(uow, reference):
    uow.session.execute(text("INSERT INTO payments (reference) VALUES (:reference)"), {"reference": reference})

def pay_and_linger(uow):
    pay(uow, "late")
    uow.commit()
    time.sleep(delays.pop())

def announce(_):
    if failures:
        raise failures.pop()

delays = [0, 1.1]
failures = [UnavailableError()]
event.listen(sessions := sessionmaker(), "after_commit", announce)
with MeshStorage.open(session_class=sessions) as storage:
    with suppress(UnavailableError):
        storage.run(lambda uow: pay(uow, "listener"))
    storage.run(pay_and_linger, timeout=1, within=30)
    storage.run(lambda uow: pay(uow, "intact"))
"""


@pytest.mark.heavy
@pytest.mark.parametrize(("version", "expected"), [("0.10.3", [("late", [3, 4]), ("listener", [1, 2])]), (None, [])])
def test_check_from_0_10_3_lists_the_work_that_was_stored_twice(mesh_storage_url, raw, tmp_path, version, expected):
    if version:
        extract_commit(RELEASES[version][0], tmp_path)
    raw.execute("CREATE TABLE payments (id serial PRIMARY KEY, reference text)")
    status, said = run("python", "-c", PAY_TWICE, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, said
    assert sorted(run_check(raw, "Work that was stored twice")) == expected


RESTART_AND_ROLL_BACK = """
from contextlib import suppress

import sqlalchemy as sa
from sqlalchemy import orm

from mesh_storage import MeshStorage

class Base(orm.DeclarativeBase):
    id = sa.Column(sa.Integer, primary_key=True)

class Host(Base):
    __tablename__ = "hosts"
    disks = orm.relationship("Disk", backref="host", cascade="all, delete-orphan")
    readings = orm.relationship("Reading", backref="host", lazy="write_only")

class Disk(Base):
    __tablename__ = "disks"
    host_id = sa.Column(sa.ForeignKey("hosts.id"))

class Reading(Base):
    __tablename__ = "readings"
    host_id = sa.Column(sa.ForeignKey("hosts.id"))

def read_host(key):
    return storage.repository(Host).get(key, load=[Host.disks])

def delete_orphans(uow):
    host = read_host(1)
    host.disks = uow.repository(Disk).list(Disk.id == 1)
    uow.repository(Host).update(host)

with MeshStorage.open() as storage:
    storage.run(lambda uow: uow.session.execute(sa.text("INSERT INTO payments (reference) VALUES ('restart')")))
    for write in (delete_orphans, lambda uow: uow.repository(Reading).add(Reading(host=read_host(1)))):
        with storage.begin(**tracking) as uow:
            write(uow)
            try:
                uow.rollback()
            except Exception as error:
                print(error)
    host = read_host(2)
    with storage.begin() as uow:
        host.disks = [uow.session.get(Disk, 3)]
        uow.session.flush()
        uow.repository(Host).update(host)
"""
# The trigger signals its backend at the end of the first COMMIT, as a fast shutdown does.
TABLES_FOR_0_10_4 = """
    CREATE TABLE payments (id serial PRIMARY KEY, reference text);
    CREATE TABLE hosts (id serial PRIMARY KEY);
    CREATE TABLE disks (id serial PRIMARY KEY, host_id int REFERENCES hosts);
    CREATE TABLE readings (id serial PRIMARY KEY, host_id int REFERENCES hosts);
    INSERT INTO hosts VALUES (1), (2);
    INSERT INTO disks VALUES (1, 1), (2, 1), (3, 2);
    CREATE FUNCTION shut_down() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        RETURN CASE WHEN pg_terminate_backend(pg_backend_pid()) THEN NEW END;
    END $$;
    CREATE CONSTRAINT TRIGGER shut_down AFTER INSERT ON payments INITIALLY DEFERRED
        FOR EACH ROW WHEN (NEW.id = 1) EXECUTE FUNCTION shut_down()
"""


@pytest.mark.heavy
@pytest.mark.parametrize("version", ["0.10.4", None])
def test_checks_from_0_10_4_find_each_kind_of_damage(mesh_storage_url, raw, tmp_path, version):
    if version:
        extract_commit(RELEASES[version][0], tmp_path)
    raw.execute(TABLES_FOR_0_10_4)
    program = with_tracking(RESTART_AND_ROLL_BACK, version)
    status, said = run("python", "-c", program, cwd=tmp_path, MESH_STORAGE_URL=mesh_storage_url)
    assert status == 0, said
    messages = re.search(r"If it logs, look for\s`(.*?)` and `(.*?)`", (DOCS / "upgrading.md").read_text()).groups()
    found = [
        run_check(raw, "Work that was stored twice"),
        [message for message in messages if message in said],
        raw.execute("SELECT (SELECT count(*) FROM disks), (SELECT count(*) FROM readings)").fetchone(),
        run_check(raw, "Children that lost their parent"),
    ]
    assert found == ([[("restart", [1, 2])], [*messages], (2, 1), [(3,)]] if version else [[], [], (3, 0), []])


INSTALL_A_SNAPSHOT = """
from mesh_storage import MeshStorage

with MeshStorage.open() as storage:
    storage.consensus_log.install_snapshot(100, 2, b"state")
"""


@pytest.mark.heavy
def test_steps_from_0_10_3_find_and_restore_deleted_entries(storage, mesh_storage_url, raw, tmp_path):
    log = storage.consensus_log
    entries = "SELECT 2, index, to_jsonb(index) FROM generate_series(1, 102) AS index"
    raw.execute(f"INSERT INTO mesh_consensus_log (term, index, entry) {entries}")
    raw.execute("DELETE FROM mesh_consensus_log WHERE index <= 100")  # The Go service compacts in this way.
    storage.backup(tmp_path / "backup")
    (previous := tmp_path / "previous").mkdir()
    extract_commit(RELEASES["0.10.3"][0], previous)
    assert run("python", "-c", INSTALL_A_SNAPSHOT, cwd=previous, MESH_STORAGE_URL=mesh_storage_url) == (0, "")

    assert (log.range(log.snapshot().index + 1, 200), log.verify()) == ([], [])
    with MeshStorage.open("memory:") as backup:
        backup.restore(tmp_path / "backup", overwrite=True)
        log.append_many(backup.consensus_log.range(log.snapshot().index + 1, 200))
    assert [(entry.index, entry.entry) for entry in log.range(1, 200)] == [(101, 101), (102, 102)]
    assert log.verify() == []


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
        extract_commit(RELEASES[version][0], tmp_path)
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
