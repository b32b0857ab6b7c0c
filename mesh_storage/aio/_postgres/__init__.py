"""The connection pool, connections, transactions and ORM sessions of the async API."""
