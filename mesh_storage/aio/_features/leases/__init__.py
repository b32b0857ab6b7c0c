"""Leases, and the loops that run under one."""
