"""Run model repository calls through a SQLAlchemy Session, and track the objects of `uow.session`.

This code is synchronous. The async API runs it in SQLAlchemy's greenlet (see `call_sqlalchemy`).
"""
