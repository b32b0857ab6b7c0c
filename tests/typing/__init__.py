"""Tests of the public type annotations with mypy and pyright."""
