"""Single calls and short bursts, which are the usual load behind HTTP, take few statements in both APIs."""

import logging
from contextlib import nullcontext
from functools import partial

import pytest

from mesh_storage import ConflictError, MeshStorageError
from tests.support import reusable_database
from tests.support.batches import outcomes
from tests.support.both_apis import without_pooler
from tests.support.helpers import executed, listening, message, trigger
from tests.support.processes import eventually

mesh_storage_url = reusable_database.mesh_storage_url
pytestmark = pytest.mark.one_server


@pytest.fixture
def storage(open_storage, mesh_storage_url):
    with open_storage(mesh_storage_url, pool_size=2) as opened:
        yield opened


@without_pooler
@pytest.mark.parametrize("has_listener", [False, True])
@pytest.mark.parametrize(("timeout", "expected"), [(None, ["WITH"]), (30, ["BEGIN", "WITH", "COMMIT"])])
def test_ack_with_a_result_takes_one_statement(storage, caplog, has_listener, timeout, expected):
    messages = storage.with_options(timeout=timeout).messages
    messages.send_many(map(message, range(2)))
    first, second = messages.claim("b", limit=2)
    messages.ack(first, result=b"")  # A new connection checks whether the database is distributed.
    listener = listening("before_cursor_execute", lambda *_: None) if has_listener else nullcontext()
    with listener, caplog.at_level(logging.DEBUG, "mesh_storage.sql"):
        assert messages.ack(second.receipt, receiver="b", result=b"ok")
    commands = [record.message for record in caplog.records if record.name == "mesh_storage.sql"]
    extras = ("SET", "SELECT set_config", "NOTIFY")  # These share a round trip with the statement or the commit.
    assert [sql.split()[0].rstrip(";") for sql in commands if not sql.startswith(extras)] == expected
    assert [row.result for row in messages.results("m-1")] == [b"ok"]


@pytest.mark.parametrize("key", [None, "ordered"])
def test_ack_of_a_receipt_is_atomic_and_repeatable(storage, raw, key):
    for number in (1, 2):
        storage.messages.send(message(number), key=key)
    ack = partial(storage.messages.ack, storage.messages.claim("b")[0].receipt)
    with (
        trigger(raw, "RAISE 'rejected';", "TRIGGER injected BEFORE INSERT ON mesh_outcomes FOR EACH ROW"),
        pytest.raises(MeshStorageError) as rejected,
    ):
        ack(result=b"ok")
    assert [ack(result=b"ok"), ack(result=b"ok")] == [True, False]
    with pytest.raises(ConflictError) as conflict:
        ack(result=b"other")
    assert rejected.value.committed == conflict.value.committed == "no"
    assert storage.messages.claim("b")[0].message.id == "m-2"


def test_repeated_burst_takes_one_statement_and_a_single_caller_then_leaves_the_queue(storage, monkeypatch):
    calls = [partial(storage.node_states.merge, name, {}) for name in "pqrs"]
    with monkeypatch.context() as patch:  # `outcomes` cannot wait for a call that bypasses the queue.
        for batcher in ("aio._direct.batcher.AsyncBatcher", "sync._direct.batcher.Batcher"):
            patch.setattr(f"mesh_storage.{batcher}._may_bypass", lambda *_: False)
        outcomes(storage, calls)
    with executed() as statements:
        outcomes(storage, calls)
    assert sum("mesh_node_state" in sql for sql in statements) == 1
    with executed() as statements:
        assert eventually(lambda: calls[0]() and "unnest" not in statements[-1])
