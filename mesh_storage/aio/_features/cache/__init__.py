"""The Redis read-through cache: its read-only repositories, the read path and the Redis commands."""
