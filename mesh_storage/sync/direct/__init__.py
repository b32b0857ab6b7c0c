"""The sync version of `aio/direct/`, generated from that package."""
