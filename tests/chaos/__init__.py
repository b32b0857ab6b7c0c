"""Tests that run a workload while servers and sessions are killed, frozen and restarted."""
