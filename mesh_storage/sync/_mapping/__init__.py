"""The sync version of `aio/_mapping/`, generated from that package."""
