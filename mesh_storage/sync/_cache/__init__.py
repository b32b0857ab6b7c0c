"""The sync version of `aio/_cache/`, generated from that package."""
