"""Open a storage, check its health, and enter and leave its units of work."""
