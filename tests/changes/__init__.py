"""Tests of the change feed: watches, cursors and mirrors."""
