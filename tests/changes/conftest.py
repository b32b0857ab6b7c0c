"""The tests in this directory reuse one database, which is emptied after each test."""

from tests.support import reusable_database

mesh_storage_url = reusable_database.mesh_storage_url
