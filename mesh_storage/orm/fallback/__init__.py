"""The calls of a model repository, carried out by a SQLAlchemy Session when the allowlist excludes the fast path.

The code blocks. The async API runs it in SQLAlchemy's greenlet; see `aio/postgres/private_session.py`.
"""
