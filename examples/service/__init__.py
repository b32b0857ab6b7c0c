"""A starter mesh service with an HTTP API, a leader that computes routes, and a live status page."""
