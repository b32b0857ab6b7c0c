"""Tests of the PostgreSQL layer: connections, the pool, timeouts, statements and type adapters."""
