"""The same operations written with plain psycopg and with other libraries."""
