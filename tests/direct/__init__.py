"""Tests of direct calls, which use the repositories of a storage without a unit of work."""
