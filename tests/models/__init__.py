"""Tests of the library's ORM models as Python objects and in SQLAlchemy sessions."""
