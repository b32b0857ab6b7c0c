"""Simulate a fleet of nodes, and measure how many one server holds. Run `python -m benchmarks.fleet`."""
