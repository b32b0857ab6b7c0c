"""Tests of the logger `mesh_storage.sql`."""

import logging

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from psycopg.sql import SQL, Literal
from sqlalchemy import text

from mesh_storage import Node
from mesh_storage._postgres.statement import log_statement
from tests.support import both_apis, reusable_database

mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.DEBUG, "mesh_storage.sql")
    return caplog


def test_log_shows_each_statement_once_in_order(storage, log):
    storage.state.count()
    log.clear()
    with storage.unit_of_work() as uow:
        uow.state.put("k", b"")
        uow.commit()
        uow.session.execute(text("TABLE nodes"))
    verbs = [record.message.split()[0].rstrip(";") for record in log.records if record.name == "mesh_storage.sql"]
    assert verbs[:6] == ["BEGIN", "INSERT", "COMMIT", "BEGIN", "TABLE", "ROLLBACK"]


def test_log_contains_no_values(storage, log):
    with storage.lease("secret", b"secret", ttl=60) as lease, storage.begin(lease=lease) as uow:
        uow.nodes.add(Node(name="secret", ip_address="10.0.0.1"))
        uow.nodes.list(text("node_name = 'secret' OR port = 47110"), Node.name.in_(["secret"]))
        uow.session.execute(text("SELECT /* it's secret */ $a$secret$a$, E'\\'secret', :value"), {"value": "secret"})
    assert "INSERT INTO nodes" in log.text
    assert "secret" not in log.text
    assert "47110" not in log.text


@settings(
    derandomize=True, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow]
)
@given(values=st.lists(st.text("'\"\\$-/*e1 \n"), min_size=1))
def test_log_masks_any_quoted_literal(log, values):
    log_statement("SELECT " + ", ".join(Literal(value).as_string() for value in values) + ' FROM "it\'s", t1')
    assert log.messages[-1] == "SELECT " + ", ".join("?" * len(values)) + ' FROM "it\'s", t1'


def test_log_shows_composed_driver_statement_after_its_begin(uow, log):
    driver = uow.session.connection().connection
    uow.commit()
    driver.execute(SQL("SELECT {}").format("secret"))
    assert log.messages[-2].startswith("BEGIN")
    assert log.messages[-1] == "SELECT ?"
