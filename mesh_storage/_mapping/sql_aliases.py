"""Names for the parameters, labels and aliases that the library adds to statements on application tables."""

from __future__ import annotations

PREFIX = "mesh_storage__"
"""Prefix that keeps the library's names from colliding with SQLAlchemy's generated names, such as `place_1`."""


def internal(name: str, number: int | None = None) -> str:
    """Return a prefixed name that will not collide with an application's columns, tables or parameters."""
    return f"{PREFIX}{name}" if number is None else f"{PREFIX}{name}_{number}"
