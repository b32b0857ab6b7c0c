"""Shared test helpers and fixtures; a test module selects a fixture by assignment: `uow = both_apis.uow`."""
