"""Arguments that would lose data or exhaust memory are rejected, and a claim does not read finished deliveries."""

import itertools
import time
from datetime import UTC, datetime

import pytest

from mesh_storage import InvalidInputError
from mesh_storage._features.queue import scan_hints
from mesh_storage._mapping import validation
from mesh_storage._postgres.statement import Statement
from tests.support import both_apis
from tests.support.helpers import message, refused

storage = both_apis.storage

ENDLESS = {
    "send": lambda messages, names: messages.send(message(1), receivers=names),
    "send_many": lambda messages, names: messages.send_many(map(message, names)),
    "store_many": lambda messages, names: messages.store_many(map(message, names)),
    "claim of one name": lambda messages, names: messages.claim("b" for _ in names),
    "ack": lambda messages, names: messages.ack(names),
    "cancel": lambda messages, names: messages.cancel("b", names),
    "redrive": lambda messages, names: messages.redrive("b", names),
    "get_many": lambda messages, names: messages.get_many(names),
    "delete_many": lambda messages, names: messages.delete_many(names),
}


@pytest.mark.parametrize("scale", [1000, 10**6, 10**9])
def test_purge_rejects_a_time_that_is_not_in_seconds(storage, scale):
    storage.messages.store(message(1))
    with refused("before", "milliseconds"):
        storage.messages.purge(int(time.time() - 86400) * scale)
    with refused("before", "looks like an age"):
        storage.messages.purge(86400)
    assert storage.messages.purge(datetime.fromtimestamp(86400, UTC)) == 0
    assert storage.messages.purge(int(time.time()) + 60) == 1


def test_claim_stops_reading_receivers_at_the_limit(storage):
    numbers = itertools.count()
    with refused("receiver", "10000 is the limit"):
        storage.messages.claim(map(str, numbers))
    with storage.begin() as uow, refused("receiver", "10000 is the limit"):
        uow.messages.claim(map(str, numbers))
    assert next(numbers) == 20_002


@pytest.mark.parametrize("call", ENDLESS)
def test_endless_iterator_is_rejected(storage, monkeypatch, call):
    monkeypatch.setattr(validation, "_MAX_LAZY_ITEMS", 100)
    with storage.begin() as uow:
        for messages in (uow.messages, storage.messages):
            with pytest.raises(InvalidInputError, match="may be endless"):
                ENDLESS[call](messages, map(str, itertools.count()))


@pytest.mark.one_server
@pytest.mark.parametrize("receivers", [["b"], ["b", "c"]], ids=len)
def test_claims_of_one_bulk_send_do_not_read_its_finished_deliveries(storage, monkeypatch, receivers):
    monkeypatch.setattr(scan_hints, "_FROM_THE_BEGINNING_S", 600.0)
    storage.messages.send_many(message(number) for number in range(400))
    index = "mesh_deliveries_due_idx" if len(receivers) > 1 else "mesh_deliveries_receiver_available_at_seq_idx"
    with storage.begin() as uow:  # Like any open transaction, this one keeps the entries in the index.
        for _ in range(39):
            uow.messages.ack(uow.messages.claim(receivers, limit=10))
        statement = Statement(f"SELECT pg_stat_get_xact_tuples_returned('{index}'::regclass)")
        (before,) = uow._transaction.fetch_one(statement)
        assert len(uow.messages.claim(receivers, limit=10)) == 10
        (after,) = uow._transaction.fetch_one(statement)
    assert 10 <= after - before <= 60
