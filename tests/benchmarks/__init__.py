"""Tests that run each benchmark at a small size."""
