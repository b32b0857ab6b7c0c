"""Conversion of Python values to and from PostgreSQL types, and the limits on their size."""
