"""Transaction rules without I/O: options, error classification, retries, outages and fencing."""
