"""Import a topology in one transaction."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Any

from mesh_storage.models import Mesh, Node, Route
from mesh_storage.sync.storage import MeshStorage
from mesh_storage.sync.unit_of_work import UnitOfWork
from mesh_storage.tables import validation
from mesh_storage.topology.collector import Collector
from mesh_storage.topology.columns import ATTRIBUTES
from mesh_storage.topology.files import collect
from mesh_storage.topology.import_plan import Changes, ImportPlan, chunks
from mesh_storage.topology.records import KINDS, Kind, Problem, Report, Topology, raise_problems

_MODELS: dict[Kind, Any] = {"meshes": Mesh, "nodes": Node, "routes": Route}


@dataclass(frozen=True)
class Counts:
    """The numbers of rows of one table that an import has added, changed and left unchanged."""

    added: int
    """The number of new rows."""
    changed: int
    """The number of stored rows that differed from the file."""
    unchanged: int
    """The number of stored rows that already matched the file."""


@dataclass(frozen=True)
class Imported:
    """The result of an import, or of a dry run."""

    meshes: Counts
    """The counts for meshes."""
    nodes: Counts
    """The counts for nodes."""
    routes: Counts
    """The counts for routes."""
    warnings: tuple[str, ...]
    """The parts of the file that were ignored or adjusted."""


def import_file(
    storage: MeshStorage,
    path: str | os.PathLike[str],
    *,
    mesh: str | None = None,
    dry_run: bool = False,
    progress: Report | None = None,
) -> Imported:
    """Add and update the meshes, nodes and routes of a CSV, JSON or GraphML file in one transaction.

    An import never deletes a row, and importing the same file again changes nothing. For a file with more than
    about a million rows, raise the storage's `idle_in_transaction_timeout`, because the transaction is idle while the
    rows are compared.

    Args:
        storage: The storage to import into.
        path: The file, of at most 256 MiB. Its suffix determines the format.
        mesh: The name of the mesh for all nodes, instead of the file's `mesh` column. A missing mesh is created.
        dry_run: Whether to only count the changes.
        progress: A function that receives the name of the step, the number of written rows and their total number.

    Raises:
        InvalidFileError: The file has invalid rows, so nothing was stored.
        InvalidInputError: The file is missing, too large, malformed or ambiguous. The message names the cause.
    """
    collector = collect(path)
    return _import(storage, collector, mesh=mesh, dry_run=dry_run, progress=progress)


def import_topology(
    storage: MeshStorage,
    topology: Topology,
    *,
    mesh: str | None = None,
    dry_run: bool = False,
    progress: Report | None = None,
) -> Imported:
    """Import the result of `read_file`, which you may have changed. The other arguments are as for `import_file`."""
    collector = Collector(topology.source)
    collector.topology = topology
    return _import(storage, collector, mesh=mesh, dry_run=dry_run, progress=progress)


def _import(
    storage: MeshStorage,
    collector: Collector,
    *,
    mesh: str | None,
    dry_run: bool,
    progress: Report | None,
) -> Imported:
    topology, problems = collector.topology, collector.problems

    def work(uow: UnitOfWork) -> ImportPlan:
        plan = ImportPlan(uow, topology, mesh, collector.rejected_nodes)
        raise_problems(topology.source, sorted([*problems, *plan.problems], key=_line), topology.warnings)
        for kind in () if dry_run else KINDS:
            _write(uow, kind, plan.changes[kind], progress)
        return plan

    if mesh is not None:
        validation.text("mesh", mesh, 255)
    # Routes have no unique key, so at a lower isolation level two concurrent imports would both add the same routes.
    plan = storage.run(work, isolation="serializable", read_only=validation.flag("dry_run", dry_run))
    meshes, nodes, routes = (
        Counts(len(each.added), len(each.changed), each.unchanged) for each in plan.changes.values()
    )
    return Imported(meshes, nodes, routes, (*topology.warnings, *plan.warnings))


def _line(problem: Problem) -> int:
    """Return the line number of a problem in a CSV file. The problems of other formats keep their order."""
    line = re.fullmatch(r"line (\d+)", problem.location)
    return int(line[1]) if line else 0


def _write(uow: UnitOfWork, kind: Kind, changes: Changes, progress: Report | None) -> None:
    model, repository = _MODELS[kind], getattr(uow, kind)
    # Writing an object replaces None with the column's default. `update_many` then stores the NULL.
    with_default = [name for name, column in ATTRIBUTES[kind].items() if column.default is not None]
    done, total = 0, len(changes.added) + len(changes.changed)
    for is_new, rows in ((True, changes.added), (False, changes.changed)):
        for chunk in chunks(rows):
            entities = [model(**row) for row in chunk]
            if is_new:
                repository.add_many(entities)
            else:
                repository.put_many(entities, by=[model.id])
            for name in with_default:
                if ids := [row["id"] for row in chunk if row.get(name, "") is None]:
                    repository.update_many(model.id.in_(ids), values={name: None})
            done += len(chunk)
            if progress is not None:
                progress(kind, done, total)
