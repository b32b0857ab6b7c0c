"""Tests of mesh_storage, grouped by feature."""
