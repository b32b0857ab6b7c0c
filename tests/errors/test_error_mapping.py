"""Database errors are mapped to the right exception class, carry diagnostic details, and can be pickled."""

import pickle
from typing import Any

import psycopg
import pytest
from psycopg.pq import DiagnosticField
from sqlalchemy import func, literal, text
from sqlalchemy.exc import StatementError

import mesh_storage
from mesh_storage import (
    AlreadyExistsError,
    InvalidInputError,
    MeshStorage,
    MeshStorageError,
    Message,
    MissingReferenceError,
    Node,
    NotFoundError,
    Route,
    SchemaMismatchError,
    SerializationError,
    StorageTimeoutError,
    UnavailableError,
    UnitOfWork,
)
from mesh_storage._postgres.error_translation import translate
from tests.support.helpers import Raw, at_commit, backend, opened

CLASSES = [
    value
    for value in (getattr(mesh_storage, name) for name in mesh_storage.__all__)
    if isinstance(value, type) and issubclass(value, MeshStorageError)
]


def test_exported_exception_classes_have_expected_count_and_retryable_flags() -> None:
    assert len(CLASSES) == 13
    assert issubclass(InvalidInputError, ValueError)
    retryable = {kind for kind in CLASSES if kind is not NotFoundError and kind().retryable}
    assert retryable == {UnavailableError, SerializationError}
    assert str(UnavailableError()) == "The database cannot be reached, or the connection to it was lost."


@pytest.mark.parametrize("kind", CLASSES)
def test_every_exception_class_can_be_pickled(kind: type[MeshStorageError]) -> None:
    given = {"sqlstate": "23505", "constraint": "c"}
    error = NotFoundError("Node", "n") if kind is NotFoundError else kind("what to do", **given)
    again = pickle.loads(pickle.dumps(error))  # noqa: S301 - trusted data
    assert (type(again), str(again), vars(again)) == (kind, str(error), vars(error))


@pytest.mark.parametrize(
    ("added", "kind", "facts"),
    [
        (
            [Node(name="n", ip_address="h") for _ in range(2)],
            AlreadyExistsError,
            {"sqlstate": "23505", "constraint": "nodes_node_name_key"},
        ),
        (
            [Route(source_node_id=f"node_{0:026}", target_node_id=f"node_{1:026}")],
            MissingReferenceError,
            {"sqlstate": "23503", "constraint": "routes_source_node_id_fkey"},
        ),
        (
            [Node(name="n", ip_address="h", port=literal(70_000))],
            InvalidInputError,
            {"sqlstate": "23514", "constraint": "nodes_port_check", "field": "Node.port"},
        ),
        (
            [Message(id="x", from_node=func.repeat("a", 1000), to_node="b", content=b"")],
            InvalidInputError,
            {"sqlstate": "22001"},
        ),
    ],
)
def test_constraint_violation_at_commit_reports_sqlstate_and_constraint(
    uow: UnitOfWork, added: list[Any], kind: type[MeshStorageError], facts: dict[str, str]
) -> None:
    # Use the session, and SQL expressions, which only the server can check.
    uow.session.add_all(added)
    with pytest.raises(kind) as error:
        uow.commit()
    assert facts.items() <= vars(error.value).items()
    assert not error.value.retryable
    assert f"(SQLSTATE {facts['sqlstate']}" in str(error.value)
    assert facts.get("constraint", "") in str(error.value)
    assert vars(pickle.loads(pickle.dumps(error.value))) == vars(error.value)  # noqa: S301 - trusted data


def fail(uow: UnitOfWork, sqlstate: str) -> None:
    uow.session.execute(text(f"DO $$ BEGIN RAISE EXCEPTION 'x' USING ERRCODE = '{sqlstate}'; END $$"))


@pytest.mark.parametrize(
    ("sqlstate", "kind", "retryable"),
    [
        ("08006", UnavailableError, True),
        ("23502", InvalidInputError, False),
        ("2200H", UnavailableError, True),
        ("40001", SerializationError, True),
        ("42P01", SchemaMismatchError, False),
        ("53100", UnavailableError, True),
        ("53400", MeshStorageError, False),
        (
            "54000",
            InvalidInputError,
            False,
        ),  # The class differs if the server rejects all writes; see tests/storage/test_health_under_faults.py.
        ("54001", InvalidInputError, False),
        ("55P03", StorageTimeoutError, False),
        ("57014", StorageTimeoutError, False),
        ("57P01", UnavailableError, True),
        ("72000", SerializationError, True),
        ("XX000", MeshStorageError, False),
    ],
)
def test_sqlstate_maps_to_expected_exception_class(
    uow: UnitOfWork, sqlstate: str, kind: type[MeshStorageError], retryable: bool
) -> None:
    with pytest.raises(Exception) as raised:  # noqa: PT011 - class depends on the SQLSTATE
        fail(uow, sqlstate)
    translated = translate(raised.value)
    assert (type(translated), translated.sqlstate, translated.retryable) == (kind, sqlstate, retryable)


@pytest.mark.parametrize(
    ("function", "kind"),
    [
        ("GetCitusTableCacheEntry", SerializationError),
        ("CheckRemoteTransactionsHealth", UnavailableError),
        ("ReportResultError", UnavailableError),
        ("another", MeshStorageError),
    ],
)
def test_citus_metadata_and_worker_internal_errors_are_retryable(function: str, kind: type[MeshStorageError]) -> None:
    fields = {DiagnosticField.SQLSTATE: b"XX000", DiagnosticField.SOURCE_FUNCTION: function.encode()}
    error = translate(psycopg.errors.InternalError_(info={**fields}))
    assert (type(error), error.retryable, error.sqlstate) == (kind, kind is not MeshStorageError, "XX000")


@pytest.mark.parametrize(("sqlstate", "stays"), [("53200", True), ("23514", True), ("26000", False), ("42P05", False)])
def test_prepared_statement_errors_discard_connection_but_other_errors_do_not(
    mesh_storage_url: str, sqlstate: str, *, stays: bool
) -> None:
    """An out-of-memory error may be transient, but a missing prepared statement would recur on the same connection."""
    with opened(mesh_storage_url, pool_size=1) as storage:
        with pytest.raises(MeshStorageError), storage.begin() as uow:
            before = backend(uow)
            fail(uow, sqlstate)
        with storage.begin() as uow:
            assert (backend(uow) == before) is stays


def test_dead_pooled_connection_is_replaced_transparently(storage: MeshStorage) -> None:
    with storage.begin() as one, storage.begin() as two:
        before = {backend(uow) for uow in (one, two)}
    with storage.begin() as uow:
        survivor = backend(uow)
        (other,) = before - {survivor}
        uow.session.execute(text(f"SELECT pg_terminate_backend({other}, 5000)"))
    with storage.begin() as one, storage.begin() as two:
        assert (one.state.count(), two.state.count()) == (0, 0)
        assert {backend(uow) for uow in (one, two)} & before == {survivor}


@pytest.mark.parametrize(("sqlstate", "committed"), [("XX000", "unknown"), ("23514", "no")])
def test_internal_error_during_commit_reports_unknown_outcome(
    storage: MeshStorage, raw: Raw, sqlstate: str, committed: str
) -> None:
    """Such an error occurs when a Citus worker commits and then fails before it can confirm the commit."""
    at_commit(raw, "nodes", f"RAISE SQLSTATE '{sqlstate}'")
    with pytest.raises(MeshStorageError) as error, storage.begin() as uow:
        uow.nodes.add(Node(name="n", ip_address="10.0.0.1"))
    assert (error.value.committed, error.value.sqlstate) == (committed, sqlstate)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (StatementError("s3cret", None, None, TypeError("s3cret")), InvalidInputError),
        (UnicodeError("s3cret"), InvalidInputError),
        (OverflowError("s3cret"), InvalidInputError),
        (psycopg.DataError("s3cret"), InvalidInputError),
        (psycopg.ProgrammingError("s3cret"), MeshStorageError),
    ],
)
def test_client_side_errors_are_translated_without_their_text(error: Exception, expected: type[Exception]) -> None:
    translated = translate(error)
    assert type(translated) is expected
    assert "s3cret" not in str(translated)
