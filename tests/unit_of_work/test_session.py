"""Tests of `uow.session`: it shares the unit of work's transaction, and its objects survive a rollback."""

import secrets
from collections.abc import Callable

import pytest
from sqlalchemy import select, text
from sqlalchemy.exc import IntegrityError

from mesh_storage import AlreadyExistsError, MeshStorage, MeshStorageError, SerializationError, StateEntry, UnitOfWork
from tests.support import both_apis, reusable_database
from tests.support.both_apis import Open, without_pooler
from tests.support.helpers import Raw, Undo, end_session, stored, undone

# Shared fixtures
mesh_storage_url = reusable_database.mesh_storage_url
storage = both_apis.storage


def test_session_and_repositories_share_one_transaction(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("a", b"1")
        entry = uow.session.scalars(select(StateEntry)).one()
        assert (entry.key, entry.value) == ("a", b"1")
        uow.session.add(StateEntry(key="b", value=b"2"))
        uow.session.flush()
        assert uow.state.get("b").value == b"2"
        uow.session.add(StateEntry(key="c", value=b"3"))
    assert stored(storage) == ["a", "b", "c"]
    with storage.unit_of_work() as uow:
        uow.session.add(StateEntry(key="d", value=b"4"))
        uow.session.commit()
        uow.state.put("undone", b"")
    assert stored(storage) == ["a", "b", "c", "d"]


def test_session_error_aborts_transaction_and_is_translated_on_exit(storage: MeshStorage) -> None:
    with pytest.raises(AlreadyExistsError) as error, storage.begin() as uow:
        uow.state.put("a", b"")
        uow.session.execute(text("INSERT INTO mesh_state (key, value) VALUES ('a', '')"))
    assert isinstance(error.value.__cause__, IntegrityError)
    with pytest.raises(MeshStorageError), storage.begin() as uow:
        uow.state.put("b", b"")
        with pytest.raises(IntegrityError):
            uow.session.execute(text("INSERT INTO mesh_state (key, value) VALUES ('b', '')"))
    assert stored(storage) == []


def add_and_flush(uow: UnitOfWork, entry: StateEntry) -> None:
    uow.session.add(entry)
    uow.session.flush()


def fails_in_run(storage: MeshStorage, entry: StateEntry) -> None:
    attempts: list[int] = []

    def work(uow: UnitOfWork) -> None:
        attempts.append(1)
        add_and_flush(uow, entry)
        if len(attempts) == 1:
            raise SerializationError

    storage.run(work)


def raises(storage: MeshStorage, entry: StateEntry) -> None:
    with pytest.raises(Undo), storage.begin() as uow:
        add_and_flush(uow, entry)
        raise Undo


def is_not_committed(storage: MeshStorage, entry: StateEntry) -> None:
    with storage.unit_of_work() as uow:
        add_and_flush(uow, entry)


def is_rolled_back(storage: MeshStorage, entry: StateEntry) -> None:
    with storage.unit_of_work() as uow:
        add_and_flush(uow, entry)
        uow.rollback()


def loses_its_connection(storage: MeshStorage, entry: StateEntry) -> None:
    with storage.unit_of_work() as uow:
        add_and_flush(uow, entry)
        end_session(storage, uow)
        with pytest.raises(MeshStorageError):
            uow.state.count()
        uow.rollback()
        with pytest.raises(MeshStorageError):
            uow.session.execute(text("SELECT 1"))


def is_refused(storage: MeshStorage, entry: StateEntry) -> None:
    with storage.unit_of_work() as uow:
        add_and_flush(uow, entry)
        with pytest.raises(IntegrityError):
            uow.session.execute(text("INSERT INTO mesh_state (key, value) VALUES ('k', '')"))
        uow.session.add(StateEntry(key="never", value=b""))
        with pytest.raises(MeshStorageError):
            uow.commit()
        add_and_flush(uow, entry)
        uow.commit()


def is_in_a_savepoint(storage: MeshStorage, entry: StateEntry) -> None:
    with storage.begin() as uow:
        with undone(uow):
            add_and_flush(uow, entry)
        uow.session.add(entry)


@pytest.mark.parametrize(
    "fails",
    [
        fails_in_run,
        raises,
        is_not_committed,
        is_rolled_back,
        loses_its_connection,
        is_refused,
        is_in_a_savepoint,
    ],
)
def test_object_from_failed_transaction_can_be_added_to_new_session(
    storage: MeshStorage, fails: Callable[[MeshStorage, StateEntry], None]
) -> None:
    entry = StateEntry(key="k", value=b"v")
    fails(storage, entry)
    if fails not in (fails_in_run, is_refused, is_in_a_savepoint):
        assert stored(storage) == []
        with storage.begin() as uow:
            uow.session.add(entry)
    assert stored(storage) == ["k"]


def test_attribute_change_can_be_repeated_after_transaction_rollback(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("k", b"old")
    with storage.unit_of_work() as uow:
        entry = uow.session.scalars(select(StateEntry)).one()
        entry.value = b"new"
        uow.session.flush()
    with storage.begin() as uow:
        uow.session.add(entry)
        entry.value = b"new"
    with storage.begin() as uow:
        assert uow.state.get("k").value == b"new"


def test_committed_session_object_stays_usable_after_later_rollback(storage: MeshStorage) -> None:
    entry = StateEntry(key="k", value=b"v")
    with storage.unit_of_work() as uow:
        add_and_flush(uow, entry)
        uow.commit()
        uow.session.add(StateEntry(key="undone", value=b""))
        uow.session.flush()
        uow.rollback()
        assert uow.session.scalars(select(StateEntry)).one() is entry
        entry.value = b"newer"
        uow.commit()
    with storage.unit_of_work() as uow:
        uow.session.add(StateEntry(key="undone", value=b""))
        uow.session.flush()
        read = uow.session.scalars(select(StateEntry).where(StateEntry.key == "k")).one()
    assert (entry.value, read.key, read.value) == (b"newer", "k", b"newer")


def test_savepoint_rollback_keeps_earlier_objects_in_session(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.state.put("k", b"old")
    with storage.begin() as uow:
        entry = uow.session.scalars(select(StateEntry)).one()
        with undone(uow):
            uow.state.put("undone", b"")
        entry.value = b"new"
    with storage.begin() as uow:
        assert uow.state.get("k").value == b"new"
    assert stored(storage) == ["k"]


def test_object_added_after_failed_flush_can_join_new_session(storage: MeshStorage) -> None:
    entry = StateEntry(key="k", value=b"v")
    with storage.unit_of_work() as uow:
        uow.state.put("taken", b"")
        with pytest.raises(IntegrityError):
            add_and_flush(uow, StateEntry(key="taken", value=b""))
        uow.session.add(entry)
    with storage.begin() as uow:
        uow.session.add(entry)
    assert stored(storage) == ["k"]


def test_commit_includes_changes_of_unclosed_begin_nested_savepoint(storage: MeshStorage) -> None:
    with storage.begin() as uow:
        uow.session.begin_nested()
        uow.session.add(StateEntry(key="k", value=b""))
    assert stored(storage) == ["k"]


@without_pooler
def test_role_set_by_alter_role_survives_connection_reset(open_storage: Open, mesh_storage_url: str, raw: Raw) -> None:
    login, owner = (f"{name}_{secrets.token_hex(4)}" for name in ("login", "owner"))
    raw.execute(f"CREATE ROLE {login} LOGIN SUPERUSER")
    raw.execute(f"CREATE ROLE {owner} SUPERUSER")
    raw.execute(f"ALTER ROLE {login} SET role = {owner}")
    try:
        with open_storage(mesh_storage_url.replace("postgres@", f"{login}@", 1), pool_size=1) as storage:
            asked = [storage.run(lambda uow: uow.session.scalar(text("SELECT current_user"))) for _ in range(2)]
        assert asked == [owner, owner]
    finally:
        raw.execute(f"DROP ROLE {login}, {owner}")
