"""Tests of the Raft store and the consensus log."""
