"""Support for running Alembic revisions online, both the library's revisions and those of an application.

The library's revisions themselves are in the top-level `alembic/` directory.
"""
