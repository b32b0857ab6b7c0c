"""Tests of `mesh_storage.fastapi`."""
