"""Tests of the fixtures and factories in `mesh_storage.testing`."""
