"""Tests of the allowlist that decides whether callers share a statement."""

import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest

from mesh_storage import Message
from tests.docs.conftest import ROOT
from tests.support import batches
from tests.support.helpers import listening, logged, occupied
from tests.tenants.conftest import Invoice, acting_as, set_local

always_batched = batches.always_batched
pytestmark = [pytest.mark.one_server, pytest.mark.usefixtures("always_batched")]


def ignore(*_):
    pass


@pytest.mark.parametrize(
    ("event", "auto_batch"),
    [
        ("after_cursor_execute", True),
        ("handle_error", True),
        ("connect", True),
        ("begin", "always"),
        ("checkout", "always"),
    ],
)
def test_observing_and_trusted_listeners_keep_batching(open_storage, mesh_storage_url, raw, event, auto_batch):
    with listening(event, ignore), open_storage(mesh_storage_url, pool_size=1, auto_batch=auto_batch) as storage:
        batches.outcomes(storage, [partial(storage.state.put, key, b"") for key in "abc"])
    assert raw.execute("SELECT count(*), count(DISTINCT xmin::text) FROM mesh_state").fetchone() == (3, 1)


def test_reason_is_logged_once_and_batching_resumes_without_the_listener(open_storage, mesh_storage_url, raw, caplog):
    with open_storage(mesh_storage_url, pool_size=1) as storage:
        with listening("before_cursor_execute", ignore):
            storage.state.find("a")
            storage.state.find("b")
        batches.outcomes(storage, [partial(storage.state.put, key, b"") for key in "abc"])
    (record,) = logged(caplog, "sharing_disabled")
    assert record["listener"] == f"the before_cursor_execute listener {__name__}.ignore"
    assert raw.execute("SELECT count(DISTINCT xmin::text) FROM mesh_state").fetchone() == (1,)


def test_queued_calls_notice_a_new_listener(open_storage, tenant_url):
    with open_storage(tenant_url, pool_size=1) as storage, ExitStack() as stack:
        calls = [acting_as(tenant)(partial(storage.repository(Invoice).find, 1)) for tenant in ("red", "blue")]
        with occupied(storage):
            red, blue = stack.enter_context(batches.started(storage, calls))
            stack.enter_context(listening("begin", set_local))
        assert (red.result().tenant, blue.result()) == ("red", None)


def test_waiting_long_poll_notices_a_new_listener(open_storage, tenant_url):
    with open_storage(tenant_url) as storage:
        claim = acting_as("red")(partial(storage.messages.claim, "gw", wait=30))
        with batches.started(storage, [claim]) as (poll,), listening("begin", set_local), acting_as("red"):
            storage.messages.send(Message(id="red/1", from_node="hub", to_node="gw", content=b""))
            assert [delivery.message.id for delivery in poll.result()] == ["red/1"]


TRACED = """
import asyncio, sys
import sentry_sdk
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from mesh_storage.aio import AsyncMeshStorage

sentry_sdk.init(dsn="", default_integrations=False, integrations=[SqlalchemyIntegration()])
SQLAlchemyInstrumentor().instrument(skip_dep_check=True, enable_commenter=True)

async def main():
    async with AsyncMeshStorage.open(sys.argv[1]) as storage:
        await asyncio.gather(*(storage.state.put(str(number), b"") for number in range(100)))
        assert len(storage._pool.listeners.current().by_event["before_cursor_execute"]) == 2

asyncio.run(main())
"""


@pytest.mark.heavy
def test_sentry_and_opentelemetry_keep_batching(mesh_storage_url, raw):
    subprocess.run([sys.executable, "-c", TRACED, mesh_storage_url], check=True, cwd=ROOT)
    rows, transactions = raw.execute("SELECT count(*), count(DISTINCT xmin::text) FROM mesh_state").fetchone()
    assert rows == 100
    assert transactions < 10


def test_datadog_keeps_batching(open_storage, mesh_storage_url, raw, monkeypatch):
    monkeypatch.setattr(ignore, "__module__", "ddtrace.contrib.internal.sqlalchemy.engine")
    with listening("before_cursor_execute", ignore), open_storage(mesh_storage_url, pool_size=1) as storage:
        batches.outcomes(storage, [partial(storage.state.put, key, b"") for key in "abc"])
    assert raw.execute("SELECT count(*), count(DISTINCT xmin::text) FROM mesh_state").fetchone() == (3, 1)
