"""Types and SQL of the Raft store. The repository is `aio/repositories/consensus_log.py`."""
