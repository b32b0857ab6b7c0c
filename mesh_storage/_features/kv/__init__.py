"""SQL for the key-value repositories that support expiry and compare-and-set, and the client-side lease timer."""
