"""The library's internal names that the benchmarks also need in releases up to 0.5.0, which have other paths."""

from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING or find_spec("mesh_storage._postgres"):
    from mesh_storage._features.raft import sql as raft_sql
    from mesh_storage._postgres.embedded.server import EmbeddedServer
else:
    from mesh_storage.embedded.server import EmbeddedServer
    from mesh_storage.raft import sql as raft_sql

__all__ = ["EmbeddedServer", "raft_sql"]
