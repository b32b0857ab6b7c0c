"""The sync version of `aio/_direct/`, generated from that package."""
