"""The code that uses undocumented APIs, by dependency. tests/test_dependencies.py lists each name and its purpose.

The adapters that execute statements are in `_postgres/adapters/`.
"""
