"""Tests of own repositories, and of the calls that an admin API needs."""
