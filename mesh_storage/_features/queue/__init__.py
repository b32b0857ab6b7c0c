"""The message queue: its types, SQL and batching.

Its I/O is in `aio/_features/queue/` and `aio/repositories/messages.py`.
"""
