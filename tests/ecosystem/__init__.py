"""Tests of compatibility with third-party tools."""
