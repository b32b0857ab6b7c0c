"""Tests that run the example programs in separate processes."""
