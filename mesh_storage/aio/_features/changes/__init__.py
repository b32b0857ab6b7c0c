"""The I/O of the change feed: watches, mirrors, and the wait of any loop for the next commit."""
