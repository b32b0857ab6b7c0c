"""Tests of settings, environment variables, `.env` files and connection parameters."""
