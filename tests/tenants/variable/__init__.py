"""Storages that are opened with a context variable for the tenant."""
