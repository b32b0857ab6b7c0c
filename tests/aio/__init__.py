"""Tests of behavior that is specific to asyncio: tasks, cancellation and event loops."""
