"""Tests of meshes, nodes, routes and heartbeats."""
