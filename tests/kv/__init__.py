"""Tests of the key-value stores, row versions and expiry."""
