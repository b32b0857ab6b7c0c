"""Tests of cached reads through Redis."""
