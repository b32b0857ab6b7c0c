"""The sync version of `aio/_postgres/`. Only `engine.py` and `socket_wait.py` are written by hand."""
