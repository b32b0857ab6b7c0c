"""The allowlist and the precompiled SQL of the fast path. `aio/repositories/_model_paths/fast.py` executes it."""
