"""Label and find nodes, manage single messages, and read the tables in a narrow terminal."""

import errno
import io
import sys
from contextlib import redirect_stdout
from dataclasses import replace
from datetime import timedelta
from unittest.mock import Mock

import pytest
from rich.cells import cell_len

from mesh_storage import MeshStorage, Node, UnavailableError
from mesh_storage.cli import Exit
from mesh_storage.cli.data import display
from tests.cli import test_data_commands
from tests.cli.test_data_commands import Terminal, listed
from tests.support.helpers import message

mesh_storage_url = test_data_commands.mesh_storage_url
office = test_data_commands.office


def test_nodes_are_labeled_and_found_by_selector_or_address(call):
    assert call("nodes", "label", "a", "site=ams", "old=", "note=x=y-")[0] == Exit.OK
    assert call("nodes", "label", "a", "old-", "--json")[1]["labels"] == {"site": "ams", "note": "x=y-"}
    assert "site=ams" in call("nodes", "show", "a")[1]
    assert "KEY=VALUE" in call("nodes", "label", "a", "site")[2]
    filters = {
        "--selector site=ams": "a",
        "--selector !site": "bc",
        "--search 0.0.2": "b",
        "--search %": "",
        "--selector site --selector !old": "a",
    }
    assert {option: "".join(listed(call, f"nodes list {option}")) for option in filters} == filters


def test_send_addresses_node_ids_and_asks_before_sending_to_several(call, mesh_storage, monkeypatch):
    monkeypatch.setattr(sys, "stdin", Terminal("n\n"))
    for selector in ("!site", "site=nowhere", ""):
        assert call("queue", "send", "x", "--selector", selector)[0] == Exit.FAILED
    assert mesh_storage.messages.count() == 0
    assert call("queue", "send", "all", "--selector", "!site", "--mesh", "office", "--yes", "--json")[1]["sent"] == 2
    assert call("queue", "send", "é", "--to", "a")[0] == Exit.OK
    deliveries = mesh_storage.messages.claim(mesh_storage.nodes.get_by_name("a").id, limit=9)
    assert [delivery.message.content for delivery in deliveries] == [b"all", "é".encode()]


def test_one_message_is_shown_redriven_and_cancelled(call, mesh_storage):
    messages = mesh_storage.messages
    ids = [mesh_storage.nodes.get_by_name(name).id for name in "ab"]
    for number in (1, 2):
        messages.send(message(number, content=b"reboot\x1b\xff"), receivers=ids)
    messages.bury(messages.claim(ids, limit=4), "failed")
    assert "reboot\\x1b\\xff" in call("queue", "show", "m-1")[1]
    assert call("queue", "show", "m-1", "--json")[1]["content_base64"] == "cmVib290G/8="
    assert sorted(line.split()[0] for line in call("queue", "dead")[1].splitlines()[1:]) == [*"aabb"]
    assert call("queue", "redrive", "a", "--message", "m-1", "--json")[1] == {"redriven": 1}
    assert call("queue", "redrive", "--message", "m-1", "--json")[1] == {"redriven": 1}
    messages.claim(ids[0])
    assert "--held" in call("queue", "cancel", "--message", "m-1")[2]
    assert call("queue", "cancel", "--message", "m-1", "--held", "--json")[1] == {"cancelled": 1}
    assert [delivery.message.id for delivery in messages.deliveries()] == ["m-2", "m-2"]


@pytest.mark.parametrize("command", ["nodes list", "routes list", "queue dead", "queue show m-1", "nodes show a"])
def test_table_fits_80_columns_and_loses_no_value(call, mesh_storage, monkeypatch, command):
    node = mesh_storage.nodes.add(Node(name="東京-gateway.example.net", ip_address="2001:db8:85a3::8a2e:370:7334"))
    for _ in range(2):
        call("routes", "add", "a", node.name)
    mesh_storage.messages.send(message(1, node.id))
    mesh_storage.messages.bury(mesh_storage.messages.claim(node.id), "the device did not respond " * 5)
    wide = call(*command.split())[1]
    monkeypatch.setenv("COLUMNS", "80")
    narrow = call(*command.split())[1]
    assert max(map(cell_len, narrow.splitlines())) <= 80 < max(map(cell_len, wide.splitlines()))
    assert [word for word in wide.lower().split() if not word.isdigit() and word not in narrow.lower()] == []


def test_cancel_affects_only_the_named_receiver(call, mesh_storage):
    call("nodes", "add", "c", "10.0.0.4", "--mesh", "office")
    ids = [node.id for node in mesh_storage.nodes.list() if node.name == "c"]
    mesh_storage.messages.send(message(1), receivers=ids)
    assert "several nodes are named 'c'" in call("queue", "cancel", "c", "--message", "m-1")[2]
    assert "no delivery to 'a'" in call("queue", "cancel", "a", "--message", "m-1")[2]
    assert call("queue", "cancel", ids[0], "--message", "m-1", "--json")[1] == {"cancelled": 1}
    assert [delivery.receiver for delivery in mesh_storage.messages.deliveries()] == ids[1:]


@pytest.mark.parametrize(
    ("command", "succeeds", "advice"),
    [
        ("routes add a a", False, "start and end at the same node"),
        ("tasks delete x", False, "there is no task 'x'"),
        ("nodes list --limit 0", False, "1 or more"),
        ("nodes label a site=ams,rack=1", False, "separate them with spaces"),
    ],
)
def test_mistaken_command_gets_advice(call, command, succeeds, advice):
    status, _, error = call(*command.split())
    assert (status == Exit.OK) == succeeds
    assert advice in error


def test_truncated_listing_gets_a_warning(call, monkeypatch):
    monkeypatch.setattr(display, "_DEFAULT_LIMIT", 2)
    assert "only the first 2 nodes" in call("nodes", "list")[2]
    assert listed(call, "nodes list") == [*"abc"]


def test_json_answer_of_export_contains_the_file(call):
    assert call("export", "--json")[1]["content"] == call("export")[1]


def test_wide_characters_wrap_without_loss(call, mesh_storage, monkeypatch):
    mesh_storage.nodes.add(Node(name="d", ip_address="10.0.0.4", description="東" * 100))
    monkeypatch.setenv("COLUMNS", "80")
    shown = call("nodes", "show", "d")[1]
    assert max(map(cell_len, shown.splitlines())) <= 80
    assert shown.count("東") == 100


def test_backlog_lists_ordering_keys_behind_a_dead_letter(call, mesh_storage):
    mesh_storage.messages.send(message(1), receivers=["worker"], key="firmware")
    mesh_storage.messages.bury(mesh_storage.messages.claim("worker"), "failed")
    assert "behind a failed delivery: firmware" in call("queue", "backlog", "worker")[1]


def test_health_describes_each_replica(call, mesh_storage, monkeypatch):
    replicas = (
        Mock(address="a", connected=True, lag_bytes=8, lag=timedelta(seconds=2), error=None),
        Mock(address="b", connected=True, lag_bytes=None, lag=None, error=None),
        Mock(address="c", connected=False, lag_bytes=None, lag=None, error=UnavailableError("down")),
    )
    monkeypatch.setattr(MeshStorage, "health", Mock(return_value=replace(mesh_storage.health(), replicas=replicas)))
    assert "replica a: 8 bytes behind; replica b: lag unknown; replica c: down" in call("health")[1]
    status, answer, _ = call("health", "--json")
    assert status == Exit.OK
    assert [(replica["lag_s"], replica["error"]) for replica in answer["replicas"]] == [
        (2, None),
        (None, None),
        (None, "UnavailableError"),
    ]


@pytest.mark.parametrize("command", ["export", "nodes list"])
@pytest.mark.parametrize(("number", "expected"), [(errno.ENOSPC, Exit.FAILED), (errno.EPIPE, Exit.OK)])
def test_stdout_error_fails_the_command_unless_the_reader_left(call, tmp_path, command, number, expected):
    class FailingFile(io.FileIO):
        write = Mock(side_effect=OSError(number, "no room"))

    with io.TextIOWrapper(FailingFile(tmp_path / "out", "w"), encoding="utf-8") as stdout, redirect_stdout(stdout):
        status, _, error = call(*command.split())
    assert (status, "no room" in error) == (expected, expected == Exit.FAILED)


def test_import_preview_shows_missing_value_as_null(call, tmp_path):
    (tmp_path / "a.csv").write_text("name,ip_address,region_id\nc,10.0.0.3,new\n")
    assert "region_id NULL -> 'new'" in call("import", tmp_path / "a.csv", "--dry-run")[1]


def test_empty_mesh_gets_join_key_and_is_deleted_without_confirmation(call, monkeypatch):
    call("meshes", "add", "lab")
    monkeypatch.setattr(sys, "stdin", io.StringIO("hush-hush\n"))
    assert call("meshes", "set", "lab", "--join-key-stdin")[0] == Exit.OK
    assert call("meshes", "delete", "lab", "--json")[1] == {"deleted": "lab", "nodes": 0, "routes": 0}


def test_node_listing_continues_after_the_first_page(call, mesh_storage):
    names = [f"n{number:03}" for number in range(1000)]
    mesh_storage.nodes.add_many([Node(name=name, ip_address="10.0.0.4") for name in names])
    assert listed(call, "nodes list") == [*"abc", *names]
