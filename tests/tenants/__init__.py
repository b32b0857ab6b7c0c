"""Tests that tenants stay apart when a listener selects the tenant."""
