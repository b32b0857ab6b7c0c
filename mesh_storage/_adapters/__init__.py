"""The code that uses undocumented APIs, by dependency. tests/test_dependencies.py lists each name and its purpose."""
