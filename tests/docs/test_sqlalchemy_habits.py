"""Run each entry of the manual's table "If you know SQLAlchemy", and check that it does what the habit does."""

import logging
import re

import psycopg
import pytest
from sqlalchemy import text

from mesh_storage import MeshStorage, Node, Settings
from tests.docs.test_documents import section

ROWS = re.findall(r"^\| (.+?) \| (.+) \|$", section("meshes.md", "If you know SQLAlchemy"), re.MULTILINE)[2:]
CALLS = {habit: cell.split("`")[1] for habit, cell in ROWS if cell.startswith("`")}
CHECKS = {}


def checks(habit):
    def register(check):
        CHECKS[habit] = check
        return check

    return register


def show(storage, parameter):
    with storage.begin() as uow:
        return uow.session.scalar(text(f"SHOW {parameter}"))


@checks("`add_all`")
def adds_all(run, uow, **_):
    run(nodes=[Node(name=name, ip_address="10.0.0.2") for name in "ab"])
    assert uow.nodes.count() == 3


@checks("`merge`")
def merges(run, uow, node, **_):
    run(node=Node(id=node.id, name="renamed", ip_address="10.0.0.9"))
    assert [(found.id, found.name) for found in uow.nodes.list()] == [(node.id, "renamed")]


@checks("an upsert")
def upserts(run, uow, node, **_):
    run(node=Node(name=node.name, ip_address="10.0.0.9"))
    assert [(found.id, found.ip_address) for found in uow.nodes.list()] == [(node.id, "10.0.0.9")]


@checks("`filter_by`")
def filters(run, uow, **_):
    added = uow.nodes.add(Node(name="ssh", ip_address="10.0.0.2", port=22))
    assert [found.id for found in run()] == [added.id]


@checks("an `UPDATE` of one column")
def updates(run, uow, node, **_):
    assert (run(), uow.nodes.get(node.id).port) == (1, 22)


@checks("`with_for_update`")
def locks(run, raw, **_):
    run()
    with pytest.raises(psycopg.errors.LockNotAvailable):
        raw.execute("SELECT FROM nodes FOR UPDATE NOWAIT")


@checks("`refresh`, `expire_on_commit`")
def reads_again(run, uow, node, raw, **_):
    held = uow.session.get(Node, node.id)
    uow.commit()
    raw.execute("UPDATE nodes SET port = 22")
    assert (held.port, run().port) == (8443, 22)


@checks("`execute`")
def executes(run, node, **_):
    assert run(statement=text("SELECT node_id FROM nodes")).all() == [(node.id,)]


@checks("`isolation_level`")
def isolates(run, **_):
    with run() as uow:
        assert uow.session.scalar(text("SHOW transaction_isolation")) == "serializable"


@checks("`echo`")
def echoes(run, uow, caplog, **_):
    with caplog.at_level(logging.WARNING, "mesh_storage.sql"):  # This restores the level afterwards.
        caplog.handler.setLevel(logging.NOTSET)
        run()
        uow.nodes.count()
    assert "FROM nodes" in caplog.text


@checks("`pool_size`, `max_overflow`, `pool_timeout`")
def sizes_the_pool(run, **_):
    with run() as storage:
        assert storage.health().pool_size == 20


@checks("`connect_args`")
def passes_parameters(run, **_):
    with run() as storage:
        assert show(storage, "application_name") == "api"


@checks("`SELECT 1` as a health check")
def checks_health(run, **_):
    assert run() is True


def test_each_call_of_the_table_has_a_check():
    assert CALLS.keys() == CHECKS.keys()


@pytest.mark.parametrize("habit", CALLS)
def test_call_replaces_the_habit(habit, storage, uow, raw, mesh_storage_url, caplog):
    def run(**given):
        modules = {"logging": logging, "MeshStorage": MeshStorage, "Node": Node, "Settings": Settings}
        names = {"storage": storage, "uow": uow, "node": node, "url": mesh_storage_url}
        separator = "&" if "?" in mesh_storage_url else "?"
        call = CALLS[habit].replace("postgresql://db/mesh?", mesh_storage_url + separator)
        return eval(call, modules | names | given)  # noqa: S307

    node = storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    CHECKS[habit](run, uow=uow, node=node, raw=raw, caplog=caplog)
