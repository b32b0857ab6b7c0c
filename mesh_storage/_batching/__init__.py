"""The statements that combine several direct calls, such as the sends of `messages.py`, into one batch.

They build on `_features/` and `_citus/`. The queues that collect the calls are in `aio/_direct/`.
"""
