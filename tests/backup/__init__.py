"""Tests of creating, verifying and restoring backups."""
