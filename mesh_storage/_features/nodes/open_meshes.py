"""Warn if the copy of a mesh admits every node, although the original may have a join key."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from datetime import datetime

from sqlalchemy import ARRAY, ColumnElement, DateTime, Text, exists, func, inspect, literal

from mesh_storage.models import Mesh
from mesh_storage.models.inspection import unlisted

logger = logging.getLogger("mesh_storage")

_HASH = "withheld_join_key_hash"


def classify(entities: Iterable[object]) -> tuple[list[Mesh], list[Mesh]]:
    """Return the meshes that show a hash, and those that allow joining and were read without their hash."""
    meshes = [entity for entity in entities if isinstance(entity, Mesh)]  # The write itself rejects other objects.
    with_key = [mesh for mesh in meshes if _knows_hash(mesh) and mesh.join_key_hash is not None]
    unknown = [mesh for mesh in meshes if vars(mesh).get("allow_join") and not _knows_hash(mesh) and _was_read(mesh)]
    return with_key, unknown


def match_sources(meshes: list[Mesh]) -> ColumnElement[bool]:
    """Return a criterion for the rows from which these meshes were read.

    An earlier copy has the same id and creation time, but it is older than a mesh whose key was set afterwards.
    """
    times = ("created", "updated")
    dated = [values for values in map(vars, meshes) if all(isinstance(values.get(name), datetime) for name in times)]
    ids = literal([str(values.get("id")) for values in dated], ARRAY(Text))
    arrays = [literal([values[name] for values in dated], ARRAY(DateTime(timezone=True))) for name in times]
    read = func.unnest(ids, *arrays).table_valued("id", *times).render_derived()
    return exists().where(Mesh.id == read.c.id, Mesh.created == read.c.created, Mesh.updated >= read.c.updated)


def warn_if_open(meshes: Iterable[Mesh]) -> None:
    """Log each mesh that admits every node. After a write, an object shows the hash of its row."""
    for mesh in meshes:
        if vars(mesh).get("allow_join") and _knows_hash(mesh) and mesh.join_key_hash is None:
            logger.warning(
                "the mesh %s is stored without a join key and admits every node, although the object that was written "
                "may have had one. If the mesh needs a key, call meshes.set_join_key()",
                mesh.id,
                extra={"event": "open_mesh"},
            )


def _knows_hash(mesh: Mesh) -> bool:
    return _HASH in vars(mesh) or hasattr(mesh, unlisted(_HASH))


def _was_read(mesh: Mesh) -> bool:
    """Return whether a mesh comes from a database, even if `make_transient` has removed its identity since."""
    state = inspect(mesh)
    return bool(state.detached or (not state.persistent and state.attrs.created.history.unchanged))
