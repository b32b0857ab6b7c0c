"""SQL and object handling for the generic model repository, and change tracking for ORM sessions.

`allowlist.py` decides which calls take the fast path in this package. All other calls go through a SQLAlchemy Session
in `fallback/`.
"""
