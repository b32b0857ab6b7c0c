"""Tests that the cost of a call depends on neither the table sizes nor the planner's statistics."""
