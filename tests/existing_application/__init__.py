"""Tests that an application with its own Sessions and migrations can adopt the library."""
