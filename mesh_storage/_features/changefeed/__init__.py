"""Types, cursors and SQL of the change feed.

The polling loops are `aio/_loops/watch.py` and `aio/mirror.py`, and the triggers are in `schema/triggers/`.
"""
