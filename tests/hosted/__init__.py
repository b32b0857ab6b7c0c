"""Tests on local imitations of hosted PostgreSQL services."""
