"""The handwritten counterparts of `aio/_concurrency/`. That of `primitives.py` is in `_postgres/blocking/`."""
