"""Names for the parameters, labels and aliases that the library adds to statements on application tables."""

from __future__ import annotations

PREFIX = "mesh_storage__"
"""SQLAlchemy names a parameter after its column, such as `place_1`. The prefix keeps our names distinct from those."""


def internal(name: str, number: int | None = None) -> str:
    """Return a name that no column, table or parameter of an application has."""
    return f"{PREFIX}{name}" if number is None else f"{PREFIX}{name}_{number}"
