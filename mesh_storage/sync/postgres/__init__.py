"""The sync version of `aio/postgres/`. Only `engine.py` and `socket_wait.py` are written by hand."""
