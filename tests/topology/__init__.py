"""Tests for importing and exporting meshes, nodes and routes."""
