"""Tests of units of work that track changes, and of the warning in those that do not."""
