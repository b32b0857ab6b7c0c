"""Tests that need a Citus cluster with workers. `make test-citus` runs them."""
