"""Tests of the storage object: its arguments, its health check, and its use with threads, forks and signals."""
