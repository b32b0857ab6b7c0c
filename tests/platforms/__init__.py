"""Tests of what differs between operating systems. `make test-windows` also runs them with Windows Python."""
