"""The handwritten counterparts of `aio/_concurrency/`, apart from `primitives.py`, which is in `_blocking/`."""
