"""SQL for node listings and heartbeats. The repositories are `nodes.py` and `node_states.py` in `aio/repositories/`."""
