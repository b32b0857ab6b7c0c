"""WAL positions, and the rules that decide whether a replica may serve a read."""
