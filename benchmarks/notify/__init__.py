"""The latency from a commit to a reader in another process, and the cost of the notifications that shorten it."""
