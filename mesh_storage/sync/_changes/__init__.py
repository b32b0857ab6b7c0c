"""The sync version of `aio/_changes/`, generated from that package."""
