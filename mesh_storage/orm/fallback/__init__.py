"""Run model repository calls through a SQLAlchemy Session when the allowlist rules out the fast path.

This code is synchronous. The async API runs it in SQLAlchemy's greenlet (see `aio/postgres/private_session.py`).
"""
