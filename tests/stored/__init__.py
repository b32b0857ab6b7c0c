"""Tests that load databases, backups and cursors that earlier releases stored."""
