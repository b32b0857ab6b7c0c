"""The cursor example of docs/watching.md processes each change once, even if two processes run it."""

from collections.abc import Callable

import pytest

from mesh_storage import ConflictError, MeshStorage, Node, UnitOfWork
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
