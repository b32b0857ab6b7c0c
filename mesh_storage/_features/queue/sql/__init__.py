"""The SQL statements of the message queue, with one module per operation."""
