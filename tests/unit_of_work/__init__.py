"""Tests of units of work: commit, rollback, retries, connection failures and the SQLAlchemy session."""
