"""The advice of docs/watching.md holds, and its cursor example processes each change once."""

from collections.abc import Callable
from copy import deepcopy

import pytest

from mesh_storage import ConflictError, InvalidInputError, MeshStorage, Node, Route, UnitOfWork
from tests.docs.test_documents import RUNNABLE

REPORT = 'uow.state.put("report", f"{len(batch.changes)} nodes changed".encode())'


@pytest.mark.parametrize("has_cursor", [False, True])
def test_cursor_example_commits_only_one_of_two_overlapping_runs(mesh_storage: MeshStorage, has_cursor: bool) -> None:
    (block,) = [block for block in RUNNABLE if block.document == "watching.md" and REPORT in block.text]

    def run_example(report: Callable[[UnitOfWork], object]) -> None:
        exec(block.text.replace(REPORT, "report(uow)"), {"storage": mesh_storage, "report": report})  # noqa: S102

    def report_after_rival(uow: UnitOfWork) -> None:
        run_example(lambda rival: rival.state.put("reports/rival", b""))
        uow.state.put("reports/overtaken", b"")

    if has_cursor:
        run_example(lambda _: None)
    mesh_storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))

    with pytest.raises(ConflictError):
        run_example(report_after_rival)
    assert [entry.key for entry in mesh_storage.state.stream("reports/")] == ["reports/rival"]


def test_mirrored_object_is_refused_but_its_copy_is_written(mesh_storage):
    added = mesh_storage.nodes.add(Node(name="gw-1", ip_address="10.0.0.1"))
    with mesh_storage.mirror("nodes") as mirror:
        shared = mirror[added.id]
        with pytest.raises(InvalidInputError, match="belongs to a mirror"):
            Route(source=shared)
        copied = deepcopy(shared)
        copied.port = 22
        mesh_storage.nodes.update(copied)
    assert (shared.port, mesh_storage.nodes.get(added.id).port) == (8443, 22)
