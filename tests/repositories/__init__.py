"""Tests that cover all repositories at once, such as query plans, round trips and input validation."""
