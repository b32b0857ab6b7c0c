"""Tests of the development tools: the PostgreSQL version matrix, the process reaper and failure reporting."""
