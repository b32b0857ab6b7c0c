"""Benchmarks that compare the library with plain psycopg in the same run. Run `python -m benchmarks`."""
