"""The local PostgreSQL server that `embedded:` and `memory:` URLs start."""
