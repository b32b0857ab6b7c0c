"""The bundled PostgreSQL server that `embedded:` and `memory:` URLs start."""
