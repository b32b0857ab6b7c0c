"""The sync version of `aio/_session/`."""
