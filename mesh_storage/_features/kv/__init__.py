"""The key-value stores: their SQL and batching, and the leases and task schedules that their entries hold.

Their I/O is in `aio/_features/kv.py`, the base of their repositories, and in `aio/_features/leases/`.
"""
