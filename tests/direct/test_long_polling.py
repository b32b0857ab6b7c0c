"""`claim(wait=...)` waits for a due delivery without holding a connection, in both APIs."""

import time
from concurrent.futures import as_completed
from contextlib import ExitStack
from functools import partial

import pytest

from mesh_storage import ClosedError, InvalidInputError, MeshStorage, MeshStorageError, UnavailableError
from mesh_storage._features.queue.due_polls import compute_checksum
from tests.support import both_apis, reusable_database
from tests.support.batches import started, waiting_calls
from tests.support.both_apis import without_pooler
from tests.support.helpers import executed, listening, message, refused
from tests.support.processes import eventually

mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage


@pytest.mark.timing
def test_long_poll_returns_a_due_delivery_immediately_and_an_empty_list_after_the_wait(storage: MeshStorage) -> None:
    storage.messages.send(message(1))
    assert [(each.message.id, each.attempts) for each in storage.messages.claim("b", wait=600)] == [("m-1", 1)]
    begun = time.monotonic()
    assert storage.messages.claim("b", wait=0.25) == storage.messages.claim("b", wait=0) == []
    assert time.monotonic() - begun >= 0.25


def test_long_poll_receives_delayed_deliveries_and_expired_leases(storage: MeshStorage) -> None:
    storage.messages.send(message(1), delay=0.2)
    assert [storage.messages.claim(iter("ab"), wait=600, lease=0.2)[0].attempts for _ in range(2)] == [1, 2]


@pytest.mark.timing
def test_waiting_callers_hold_no_connection_and_share_one_query(open_storage, mesh_storage_url: str) -> None:
    with (
        open_storage(mesh_storage_url, pool_size=1) as storage,
        started(storage, [partial(storage.messages.claim, f"r{n}", wait=600) for n in range(30)]) as futures,
    ):
        with executed() as statements:
            begun = time.monotonic()
            assert eventually(lambda: len(statements) >= 3)
        assert len(statements) <= 2 + (time.monotonic() - begun) / 0.1
        assert not any("UPDATE" in each for each in statements)
        storage.messages.send_many(message(n, f"r{n}") for n in range(30))
        assert [future.result(30)[0].message.id for future in futures] == [f"m-{n}" for n in range(30)]


def test_callers_of_one_receiver_are_served_in_order_up_to_their_limits(storage: MeshStorage) -> None:
    with started(storage, [partial(storage.messages.claim, "b", limit=n, wait=600) for n in (2, 3, 1)]) as futures:
        storage.messages.send_many(map(message, range(5)))
        assert [len(future.result(30)) for future in futures[:2]] == [2, 3]
        assert waiting_calls(storage) == 1
        storage.messages.send_many(map(message, range(5, 7)))
        claimed = [each.message.id for future in as_completed(futures, 30) for each in future.result()]
    assert sorted(claimed) == [f"m-{n}" for n in range(6)]


def test_long_poll_finds_its_delivery_behind_a_large_backlog_of_other_receivers(storage: MeshStorage) -> None:
    storage.messages.send_many(message(n, "offline") for n in range(1500))
    with started(storage, [partial(storage.messages.claim, "b", wait=600)]) as (future,):
        storage.messages.send(message("mine"))
        assert future.result(30)[0].message.id == "m-mine"


def test_repeated_long_poll_sends_no_claim_until_a_delivery_is_due(storage: MeshStorage) -> None:
    assert storage.messages.claim("b", wait=0.01) == []
    with executed() as statements, started(storage, [partial(storage.messages.claim, "b", wait=600)]) as (future,):
        assert not any("UPDATE" in each for each in statements)
        storage.messages.send(message(1))
        assert len(future.result(30)) == 1


@pytest.mark.timing
def test_wait_is_not_limited_by_the_timeout_of_a_view(storage: MeshStorage) -> None:
    storage.messages.send(message(1), delay=1.2)
    assert len(storage.with_options(timeout=1).messages.claim("b", wait=600)) == 1


def test_close_ends_long_polls_with_closed_error(storage: MeshStorage) -> None:
    with started(storage, [partial(storage.messages.claim, names, wait=600) for names in ("b", [])]) as futures:
        storage.close()
        assert {type(future.exception(30)) for future in futures} == {ClosedError}


@without_pooler
def test_long_poll_survives_a_lost_connection(storage: MeshStorage, raw) -> None:
    with started(storage, [partial(storage.messages.claim, "b", wait=600)]) as (future,):
        raw.execute("""SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
            WHERE datname = current_database() AND application_name = 'mesh_storage'""")
        storage.run(lambda uow: uow.messages.send(message(1)))
        assert len(future.result(30)) == 1


def test_long_poll_keeps_waiting_after_its_claim_fails_with_a_transient_error(
    open_storage, mesh_storage_url: str
) -> None:
    with open_storage(mesh_storage_url, pool_size=1, pool_timeout=0.05) as storage, ExitStack() as connection:
        connection.enter_context(storage.begin()).messages.send(message(1))
        with pytest.raises(UnavailableError, match="pooled connection"):
            storage.messages.claim("b", wait=0.2)
        with started(storage, [partial(storage.messages.claim, "b", wait=600)]) as (future,):
            connection.close()
            assert len(future.result(30)) == 1


@pytest.mark.one_server
def test_long_poll_raises_a_permanent_error_of_the_shared_query(storage: MeshStorage, raw) -> None:
    with started(storage, [partial(storage.messages.claim, "b", wait=600)] * 2) as futures:
        raw.execute("ALTER TABLE mesh_deliveries RENAME TO renamed")
        try:
            errors = [future.exception(30) for future in futures]
        finally:
            raw.execute("ALTER TABLE renamed RENAME TO mesh_deliveries")
    assert [(isinstance(error, MeshStorageError), error.sqlstate) for error in errors] == [(True, "42P01")] * 2


def test_long_poll_rejects_invalid_arguments_before_it_waits(storage: MeshStorage) -> None:
    assert storage.messages.claim("b", wait=0.01) == []
    for options in ({"wait": -1}, {"wait": "1"}, {"wait": float("inf")}, {"limit": 0}, {"lease": 0}):
        with refused(*options):
            storage.messages.claim("b", **{"wait": 600, **options})
    with refused("replica"):
        storage.with_options(replica=True).messages.claim("b", wait=600)
    with storage.begin() as uow, pytest.raises(InvalidInputError, match=r"storage\.messages\.claim"):
        uow.messages.claim("b", wait=1)


@pytest.mark.one_server
def test_long_poll_outlives_another_whose_receiver_has_the_same_checksum(storage: MeshStorage) -> None:
    names = ("gw-36", "gw-1400")
    assert compute_checksum(names[0]) == compute_checksum(names[1])
    with (
        listening("begin", lambda _: None),  # It could select a tenant, so the shared query returns only checksums.
        started(storage, [partial(storage.messages.claim, name, wait=600) for name in names]) as futures,
    ):
        for name, future in zip(names, futures, strict=True):
            storage.messages.send(message(name, name))
            assert [delivery.message.to_node for delivery in future.result(30)] == [name]
