"""The sync version of `aio/cache/`, generated from that package."""
