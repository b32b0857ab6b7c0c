"""The change feed: its types, cursors and SQL.

Its I/O is in `aio/_features/changes/` and `aio/repositories/changes.py`, and its triggers are in `schema/triggers/`.
"""
