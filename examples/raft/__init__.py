"""A Raft group of three processes, each of which stores its log in a separate database.

`follower` responds to candidates and leaders, `leader` replicates the log, `tickets` is the state machine, and
`__main__` runs a server and its elections. `calls` implements the RPCs. `play` and `checks` test the group.

A production service also needs membership changes, reads that do not append a log entry, chunked snapshots, and
encrypted, authenticated RPCs.
"""
