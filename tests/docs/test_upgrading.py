"""Tests that the queries in the upgrade notes find the damage that they describe, and omit intact data."""

from __future__ import annotations

from datetime import timedelta

from mesh_storage import MeshStorage, Message, schema
from tests.docs.conftest import DOCS
from tests.support.schema_helpers import Connection


def run_check(connection: Connection, heading: str) -> list[tuple[object, ...]]:
    """Run the first query under a heading of the upgrade notes."""
    section = (DOCS / "upgrading.md").read_text().split(f"### {heading}\n")[1]
    query = section.split("```text\n")[1].partition("```")[0]
    return connection.execute(query.encode()).fetchall()


def make_message(message_id: str, to_node: str) -> Message:
    return Message(id=message_id, from_node="a", to_node=to_node, content=b"hello")


def test_forwarding_check_lists_only_dead_letters(mesh_storage: MeshStorage, raw: Connection) -> None:
    mesh_storage.messages.send_many([make_message("buried", "b"), make_message("queued", "c")])
    mesh_storage.messages.bury(mesh_storage.messages.claim("b"), "no route")
    assert run_check(raw, "Messages that were not forwarded") == [("buried", "b", "no route")]


def test_receiver_check_finds_a_message_sent_in_a_loop(mesh_storage: MeshStorage, raw: Connection) -> None:
    looped = make_message("looped", "everyone")
    for receiver in ("b", "c"):
        mesh_storage.messages.send(looped, receivers=[receiver])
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
